"""Metrics, container statistics, container logs and disk usage."""
