"""Conventions that all processes share: logging, durable files and batching."""
