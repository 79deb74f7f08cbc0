FROM conformance:1
ADD archive.tar /plain/
ADD archive.tar.gz /gzip
ADD archive.tar.bz2 /bzip2/deeper/
ADD archive.tar.xz /xz
ADD no-archive.tar /text/
ADD a.txt run.sh /files/
ADD dir /folder
COPY archive.tar.gz /kept/
ADD archive.tar /opt/old/
