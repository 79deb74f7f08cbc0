"""The Python client for orch clusters."""
