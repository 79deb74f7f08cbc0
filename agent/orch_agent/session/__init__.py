"""The connection to the leader, and the calls that arrive over it."""
