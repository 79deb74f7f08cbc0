# needs 1.4
FROM conformance:1
ENV NAME=value
RUN <<EOF
echo "one $NAME" > /one
echo two > /two
EOF
RUN <<"EOF" cat > /quoted
$NAME stays
EOF
RUN <<-EOF cat > /tabs
	no tab
		$NAME
	EOF
RUN <<EOF
#!/bin/sh -e
echo "$0" | wc -l > /interpreter
EOF
COPY <<one <<'two' /files/
expanded $NAME \$NAME
one
raw $NAME \$NAME
two
COPY --chmod=700 <<EOF /script.sh
#!/bin/sh
EOF
