# needs 1.20
FROM conformance:1
COPY --parents dir/sub/two.txt src/pkg /parents/
COPY --parents src/./pkg/*.py /pivot/
COPY --parents ./**/*.md /everywhere/
COPY --exclude=*.pyc --exclude=pkg src /excluded/
COPY --exclude=**/*.pyc src /excluded-deep/
