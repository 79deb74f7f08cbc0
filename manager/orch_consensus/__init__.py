"""The interface between the manager and its datastore, and the code that all datastores share.

A datastore elects the leader and keeps the replicated log of changes. There are two: the embedded Raft (`orch_raft`)
and etcd (`orch_etcd`). The module `datastore` defines the interface, and `errors` defines its errors. The other modules
are parts that both datastores need, such as the membership rules, the queue of proposals and the key file in the state
directory.
"""
