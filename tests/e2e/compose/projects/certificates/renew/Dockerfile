FROM alpine/openssl:3
COPY renew.sh /
ENTRYPOINT ["/renew.sh"]
