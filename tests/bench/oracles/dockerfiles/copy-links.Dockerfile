FROM conformance:1
COPY links /links
COPY links/to-file /file-of-link
COPY links/to-dir /dir-of-link
COPY links/to-dir/sub /sub-through-link
COPY a.txt /opt/link/
COPY dir/one.txt /opt/link/named.txt
COPY b.txt /opt/file-link
COPY hard /hard
