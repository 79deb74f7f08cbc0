"""Rootless mode: a small parent process creates namespaces, and orchd runs as root inside them."""
