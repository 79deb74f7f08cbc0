FROM conformance:1
COPY --chown=nobody-knows a.txt /x
