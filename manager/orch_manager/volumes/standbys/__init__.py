"""Keeps a recent snapshot of a volume on another node (decision 108)."""
