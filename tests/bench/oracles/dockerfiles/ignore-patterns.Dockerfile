FROM conformance:1
COPY . /context/
