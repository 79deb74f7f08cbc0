FROM busybox:1
ARG THEME
COPY index.html /www/
RUN echo "$THEME" >/www/theme
VOLUME /sessions
CMD ["httpd", "-f", "-h", "/www"]
