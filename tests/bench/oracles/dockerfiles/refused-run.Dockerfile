FROM conformance:1
RUN exit 3
