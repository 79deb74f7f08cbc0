"""Calls from a build process to its daemon, for base images, registry credentials and the audit log."""
