FROM conformance:1
COPY . /context/
COPY src /src
