FROM conformance:1
COPY a.txt b.txt /x
