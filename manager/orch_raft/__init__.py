"""Raft consensus: a replicated log with snapshots.

`engine` defines the interface and `driver` implements it. `core` is the algorithm, `transport` carries messages, and
`storage` and `log` manage the files on disk.
"""
