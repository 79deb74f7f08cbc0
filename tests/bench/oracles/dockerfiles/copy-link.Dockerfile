# needs 1.4
FROM conformance:1
COPY --link a.txt /linked/
COPY --link --chown=5:6 dir /linked/dir
COPY --link over /opt/old
