FROM conformance:1
WORKDIR relative
WORKDIR deeper/../other
WORKDIR /opt/link/inside
WORKDIR /trailing/slash/
USER app
WORKDIR /made/as/app
COPY a.txt .
WORKDIR more
USER app:staff
WORKDIR /by/group
USER root
WORKDIR /var/log
