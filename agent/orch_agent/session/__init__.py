"""The agent's session with the leader, and the handlers of the calls that arrive over it."""
