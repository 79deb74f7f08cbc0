FROM scratch
COPY a.txt /
COPY dir /x/y/
ENV ONE=1
WORKDIR /made/by/workdir
LABEL only=this
