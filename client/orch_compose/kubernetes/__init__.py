"""Translates a stack's specs into Kubernetes manifests. Performs no I/O. See docs/internals/client.md."""
