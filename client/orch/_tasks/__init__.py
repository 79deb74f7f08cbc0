"""Gives access to tasks: their logs, processes, files, ports and resource usage."""
