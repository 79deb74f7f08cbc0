"""Evaluates the instructions and options that set an image's configuration and the modes of its files."""
