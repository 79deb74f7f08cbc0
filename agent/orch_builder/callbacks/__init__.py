"""Calls from a build process to the node's agent, for base images, credentials and the audit log."""
