FROM conformance:1
MAINTAINER Some One <some@one.example>
LABEL version="1.0" description="This text \
spans lines" com.example.empty=""
LABEL com.example.old-form a value  with blanks
LABEL base=replaced "quoted key"=v
