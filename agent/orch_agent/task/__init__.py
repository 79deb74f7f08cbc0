"""The lifecycle of a single task: its controller, health checks, hooks and persistent record."""
