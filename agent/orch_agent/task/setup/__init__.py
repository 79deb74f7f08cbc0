"""Builds the parts of a task's container: its configuration, files, mounts and security settings."""
