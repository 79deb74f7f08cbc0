"""Helpers that all processes share, such as logging, durable files and batching."""
