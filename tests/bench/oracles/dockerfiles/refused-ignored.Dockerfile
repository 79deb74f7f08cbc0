FROM conformance:1
COPY a.txt /x
