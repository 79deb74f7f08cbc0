"""Calls from a build process to its daemon, for registry credentials and the audit log."""
