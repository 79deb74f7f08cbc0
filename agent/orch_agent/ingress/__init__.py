"""Serves routes with HAProxy."""
