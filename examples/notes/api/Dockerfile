# The API is a shell script behind BusyBox's web server. The base image provides psql.
FROM postgres:17
COPY --from=busybox:musl /bin/busybox /bin/busybox
COPY www /www
STOPSIGNAL SIGTERM
ENTRYPOINT ["busybox", "httpd", "-f", "-p", "3000", "-h", "/www"]
