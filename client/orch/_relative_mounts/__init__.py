"""Replaces the relative mounts of a stack with what the nodes can reach. See decision 124."""
