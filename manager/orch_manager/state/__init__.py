"""Reads the stored objects: lookups, and the predicates that the API and the control loops share."""
