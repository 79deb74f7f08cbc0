"""Builds the parts of a task's container: its OCI configuration, files, mounts and security settings."""
