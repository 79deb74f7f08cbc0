"""The node daemon: it keeps a session with the leader and runs the tasks assigned to this node."""
