# The application of docs/guides/backups.md. The stand-in for Redis also has busybox.
FROM redis:7
COPY orders.sh /www/cgi-bin/index.cgi
STOPSIGNAL SIGKILL
CMD ["httpd", "-f", "-h", "/www"]
