"""Interaction with a running task: streams, terminals, detach keys and file copies."""
