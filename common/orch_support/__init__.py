"""Helpers that all processes share: logging, durable files, text and units."""
