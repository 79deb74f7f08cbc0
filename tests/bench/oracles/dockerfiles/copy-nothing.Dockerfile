FROM conformance:1
COPY nothing-matches* /x/
COPY a.txt yarn.lock* /y/
COPY nothing* b.txt /z
