FROM conformance:1 AS one
HEALTHCHECK --interval=1m30s --timeout=500ms --start-period=10s --retries=5 CMD wget -q  localhost || exit 1
FROM one AS two
HEALTHCHECK --interval=5s CMD ["check", "it"]
FROM two AS three
HEALTHCHECK NONE
FROM one
LABEL keeps=it
