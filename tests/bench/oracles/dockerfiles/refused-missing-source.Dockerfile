FROM conformance:1
COPY no-such-file /x
