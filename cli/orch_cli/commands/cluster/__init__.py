"""``orch cluster``."""
