"""Collects the logs of tasks from their nodes, and merges them into one stream."""
