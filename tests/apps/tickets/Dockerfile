FROM scratch
COPY base /
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY sql /bin/
COPY cgi-bin /app/cgi-bin
COPY index.html web.sh worker.sh VERSION /app/
CMD ["sh", "/app/web.sh"]
