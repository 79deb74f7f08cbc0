"""``orch completion``: shell completion scripts, and the names that they offer."""
