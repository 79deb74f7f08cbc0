FROM conformance:1
COPY *.txt /stars/
COPY [ab].txt /brackets/
COPY ?.txt /question/
COPY d*/s*/two.txt /deep/
COPY src/*/*.py /pkg/
COPY dir/* /contents/
COPY ["[[]odd].txt", "/escaped/"]
COPY sr? /folder-by-pattern/
COPY [^a-c]*.sh /negated/
