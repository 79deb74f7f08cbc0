"""A consensus engine that keeps the log in etcd. docs/etcd.md describes the design."""
