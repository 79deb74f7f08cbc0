"""The transport that carries Raft messages and snapshots between managers.

`interface` defines it, and `client` (sending) and `service` (receiving) implement it over gRPC.
"""
