"""Serves the Docker Engine API, so that Docker's CLI, Compose and SDKs work with an orch cluster.

`engine` has the endpoints for one node's objects, `swarm` those for the cluster's objects, and `buildx` the gRPC
protocol of ``docker build``.
"""
