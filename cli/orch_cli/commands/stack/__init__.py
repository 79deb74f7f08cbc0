"""``orch stack``."""
