"""Waits for services to converge, and for removed objects to disappear."""
