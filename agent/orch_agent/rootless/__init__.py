"""Rootless mode: a small parent process creates namespaces, and orchd runs as root inside them."""


class RootlessError(Exception):
    """Raised at startup if orchd cannot run without root. The message says what is missing and how to fix it."""
