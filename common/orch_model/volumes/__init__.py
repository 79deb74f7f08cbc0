"""Rules for volumes and mounts."""
