"""Reads and searches the logs of this node's tasks, and deletes old logs."""
