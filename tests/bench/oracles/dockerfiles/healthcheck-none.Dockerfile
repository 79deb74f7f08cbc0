FROM conformance:1
HEALTHCHECK --interval=5s CMD ["check", "it"]
HEALTHCHECK NONE
