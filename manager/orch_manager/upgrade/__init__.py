"""Upgrades: converts the state of an earlier release, and pauses changes until that is done."""
