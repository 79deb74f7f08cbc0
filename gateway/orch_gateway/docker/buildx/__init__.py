"""Answers buildx, and therefore plain ``docker build``, with orch's own builder (decision 107)."""
