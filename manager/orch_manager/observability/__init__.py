"""Metrics, health checks and logs of the manager."""
