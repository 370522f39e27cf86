# Does what service.rs does, with busybox, for the places that a container has.
mkdir -p /tmp/cgi-bin
cat > /tmp/cgi-bin/keep <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
given=${QUERY_STRING#*=}
case ${QUERY_STRING%%=*} in
    memory) printf %s "$given" ;;
    variable) printf %s "$value" ;;
    file)
        [ -e /data/value ] || printf %s "$given" > /data/value
        cat /data/value
        ;;
    *) printf 'a container has no such interface' ;;
esac
END
busybox chmod +x /tmp/cgi-bin/keep
# As the first process, httpd would ignore SIGTERM, and killing a pod with data fails a shutdown.
trap 'exit 0' TERM
httpd -f -p 8080 -h /tmp &
wait
