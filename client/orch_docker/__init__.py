"""Converts between orch's objects and the JSON of the Docker Engine API, for the gateway and the command line."""
