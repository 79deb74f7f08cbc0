"""Reads and edits the records of volumes: their copies, policies and options. Nothing here contacts a node."""
