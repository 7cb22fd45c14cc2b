# A shell, BusyBox's tools, and an HTTP server that serves /www on $PORT.
FROM scratch
COPY busybox /bin/busybox
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /etc /root /tmp /usr/bin /www && chmod 1777 /tmp && ln -s /bin/env /usr/bin/env \
    && printf 'root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n' >/etc/passwd \
    && printf 'root:x:0:\nnogroup:x:65534:\n' >/etc/group \
    && echo tiny >/www/index.html
EXPOSE 8080
CMD ["sh", "-c", "exec httpd -f -p ${PORT:-8080} -h /www"]
