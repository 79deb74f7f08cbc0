"""The exception for rootless mode."""

from __future__ import annotations


class RootlessError(Exception):
    """Raised at startup if orchd cannot run without root. The message says what is missing and how to fix it."""
