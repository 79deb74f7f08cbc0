"""The ``orch cluster`` commands, which create, join, configure and recover a cluster."""
