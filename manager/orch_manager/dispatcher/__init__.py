"""Communicates with agents over one stream each, sending assignment changes and receiving status batches.

`service` serves the streams, `node_liveness` tracks their sessions, and `distribution` routes changes to them. `feed`
publishes `endpoints` in `topics` that nodes share, `assignments` adds what one node needs, and `broadcast` paces the
sending. `task_statuses` validates reports, `heartbeat_deadlines` tracks heartbeats, and `calls` sends requests to
nodes.
"""
