"""Finds the routes whose requests fail."""
