FROM conformance:1
ENV a=1 b=two\ words c="quoted $a" d='single $a'
ENV a=2 old=$a
ENV e=${a:-x} f=${none:-default} g=${none:+no} h=${a:+yes} i="${none:-${a}}" j=\$a k="\$a" l='\$a'
ENV m=${a}b n=$a$b o=$a/b p=${none}q
ENV PATH=$PATH:/extra EMPTY= SPACES="  two  "
ENV oneword the rest  of "the line" is   the value $a
WORKDIR /${a}/$none/x
COPY a.txt /${a}.txt
EXPOSE ${a}000
USER u$a
LABEL "with blank"="v $b" multi="a\
b" plain=$old
STOPSIGNAL SIG${none:-TERM}
VOLUME /data/$a
CMD echo $a
