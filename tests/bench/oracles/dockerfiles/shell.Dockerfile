FROM conformance:1 AS first
SHELL ["/bin/sh", "-ec"]
RUN false || true; echo $0 > /first
CMD echo by shell
FROM first
RUN echo inherited > /second
ENTRYPOINT entry point
SHELL ["/bin/ash", "-c"]
CMD changed shell
