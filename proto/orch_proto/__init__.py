"""The wire protocol: protobuf messages and services, and the table of defaults and limits."""
