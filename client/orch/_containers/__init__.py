"""Standalone containers."""
