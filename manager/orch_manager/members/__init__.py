"""Manages Raft membership and keeps it in line with the desired node roles.

`view` reads the members from the datastore. `handler` admits managers, `joining` is the client side, and
`reconciler` is the leader's loop.
"""
