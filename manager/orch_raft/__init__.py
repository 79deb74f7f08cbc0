"""The embedded datastore: a log that the managers replicate with Raft.

`driver` implements the interface in `orch_consensus`. `core` is the algorithm, `transport` carries messages, and
`storage` and `log` manage the files on disk.
"""
