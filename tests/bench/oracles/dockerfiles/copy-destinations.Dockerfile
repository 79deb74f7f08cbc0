FROM conformance:1
WORKDIR /srv/here
COPY a.txt renamed.txt
COPY a.txt b.txt ./
COPY a.txt /new/folder/
COPY a.txt /new/file
COPY dir /new/dir
COPY dir/ /new/dir-slash/
COPY dir/. /new/dir-dot
COPY dir ./
COPY a.txt ../up.txt
COPY . /all/
COPY ["with blank.txt", "ünï.txt", "/odd names/"]
COPY a.txt /opt/old
COPY dir/one.txt /opt/old/file
