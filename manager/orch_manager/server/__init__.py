"""Starts the manager and assembles its components."""
