# A web server in an image made from nothing but one static program, which comes from the machine that deploys
# ("host" in stack.yml). With a registry, FROM busybox replaces the first three instructions.
FROM scratch
COPY --from=host bin/busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY www /www
COPY serve /bin/serve
EXPOSE 8080
USER 65534:65534
CMD ["/bin/serve"]
