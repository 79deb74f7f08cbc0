FROM conformance:1
ONBUILD RUN  echo   one
ONBUILD COPY . /x
