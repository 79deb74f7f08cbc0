"""Runs pulls, pushes, builds and image garbage collection for the node."""
