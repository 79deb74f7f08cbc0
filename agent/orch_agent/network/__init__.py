"""Translates assignments into desired state for the network process."""
