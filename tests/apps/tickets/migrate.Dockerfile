FROM scratch
COPY base /
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY sql /bin/
COPY migrate.sql VERSION /app/
CMD ["sh", "-c", "sql --single-transaction --file=- </app/migrate.sql"]
