# escape=`
# a comment after the directives
FROM conformance:1
ENV WINDOWS=c:\path\ `
    # a comment within
    SECOND="two words" `

    THIRD=3
    # an indented comment
RUN echo one `
# not a shell comment
 && echo "# kept" > /out `
 && echo "$WINDOWS" >> /out
LABEL a=1 `
      b="x `
y"
