"""Translates a stack's specs into Kubernetes manifests. Performs no I/O. See docs/decisions/0091-export.md."""
