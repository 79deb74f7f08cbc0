"""Parses Dockerfiles and plans their stages, without running anything."""
