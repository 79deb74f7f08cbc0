"""Manages the Raft membership of managers, and keeps it in line with the desired node roles.

`view` reads the members from the datastore. `handler` admits new managers, `joining` is the client with which they ask
to join, and `reconciler` is the leader's loop that promotes and removes members.
"""
