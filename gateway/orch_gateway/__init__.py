"""The gateway: the process on a node that serves the Docker Engine API and the web UI over HTTP.

It translates the requests of clients that do not speak gRPC into calls of the `orch` client library. orchd starts the
gateway on demand.
"""
