"""Tasks: their logs, processes and files."""
