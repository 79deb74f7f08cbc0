"""The ``orch stack`` commands, which deploy, inspect, roll back and remove stacks."""
