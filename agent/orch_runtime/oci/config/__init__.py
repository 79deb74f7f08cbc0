"""Reads the ``config.json`` of an OCI bundle."""
