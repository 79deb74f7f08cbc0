"""``orch task``."""
