"""The datastore that keeps the managers' log in an external etcd cluster instead of on their disks.

docs/internals/etcd.md describes the design.
"""
