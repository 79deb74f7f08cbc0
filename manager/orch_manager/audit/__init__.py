"""The audit log of a manager: its files, its rate limit, and reading it across managers."""
