"""Prometheus metrics, container statistics, the usage history and disk usage."""
