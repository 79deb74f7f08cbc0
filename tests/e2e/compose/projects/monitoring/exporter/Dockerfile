FROM busybox:1
COPY metrics /www/
USER nobody
CMD ["httpd", "-f", "-p", "9100", "-h", "/www"]
