FROM conformance:1
ADD --chown=app:staff archive.tar /owned/
ADD --chown=7 a.txt /owned/a.txt
