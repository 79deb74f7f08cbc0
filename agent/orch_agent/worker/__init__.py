"""Manages all tasks on the node: applies assignments, reports statuses and adopts containers after a restart."""
