FROM conformance:1
COPY dir /opt/old
COPY --chown=9:9 over /opt/old
COPY over /opt
RUN rm -r /opt/old/sub && mkdir /opt/old/sub && echo new > /opt/old/sub/new
COPY dir/sub /opt/old/sub
