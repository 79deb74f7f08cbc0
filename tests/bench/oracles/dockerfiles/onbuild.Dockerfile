FROM conformance:1 AS parent
WORKDIR /app
ONBUILD COPY a.txt .
ONBUILD RUN echo "triggered in $PWD" > /trigger
ONBUILD ENV FROM_TRIGGER=yes
ONBUILD USER app
RUN echo parent > /parent
FROM parent AS child
RUN echo "$FROM_TRIGGER" > /tmp/child
FROM child
RUN id -u > /tmp/last
