"""Consistent copies of volumes that tasks are writing to."""
