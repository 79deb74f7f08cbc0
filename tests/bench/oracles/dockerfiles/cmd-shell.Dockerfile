FROM conformance:1
ENV GREETING=hello
CMD echo   "$GREETING"   'world' \
    && true
