FROM conformance:1
RUN mkdir /data && echo before > /data/before
VOLUME /data [not-json
VOLUME ["/list one", "/two"]
VOLUME /var/log /two
RUN echo after > /data/after
COPY a.txt /data/
