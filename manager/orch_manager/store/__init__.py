"""The store keeps every cluster object in memory and replicates writes through the datastore.

Reads are synchronous and see committed state. Writes are functions that run against a `Transaction`. Watchers are
notified of every change. Start reading at `store.Store`.
"""
