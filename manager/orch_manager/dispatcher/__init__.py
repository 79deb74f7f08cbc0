"""The dispatcher: the part of the leader that sends assignments to agents and receives their status reports.

Each agent has one gRPC stream, called its session. `service` serves the streams, `node_liveness` tracks the sessions,
and `distribution` routes store changes to the sessions that they affect. `feed` publishes service `endpoints` in
`topics`, which many nodes subscribe to. `assignments` adds what only one node needs, and `broadcast` paces the sending.
`task_statuses` validates status reports, `heartbeat_deadlines` tracks heartbeats, and `calls` sends requests to nodes.
"""
