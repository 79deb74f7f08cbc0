"""A datastore that keeps the log in etcd. docs/internals/etcd.md describes the design."""
