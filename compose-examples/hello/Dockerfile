# A web server image that needs only a static busybox, copied from the client machine
# ("host" in stack.yml). With a registry, FROM busybox replaces the first three instructions.
FROM scratch
COPY --from=host bin/busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY www /www
COPY serve /bin/serve
EXPOSE 8080
USER 65534:65534
CMD ["/bin/serve"]
