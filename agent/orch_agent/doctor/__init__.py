"""The node side of `orch doctor network`: probes other nodes, responds to their probes and runs local checks."""
