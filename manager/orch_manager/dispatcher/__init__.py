"""Communicates with agents over one stream each, sending assignment changes and receiving status batches.

`service` serves the streams, and `registry` tracks their sessions. `assignments` and `endpoints` compute what each node
needs. `statuses` validates reports, `liveness` tracks heartbeats, and `calls` sends requests to nodes.
"""
