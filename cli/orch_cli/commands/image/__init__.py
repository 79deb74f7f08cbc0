"""``orch image`` and ``orch builder``."""
