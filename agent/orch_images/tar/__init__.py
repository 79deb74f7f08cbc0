"""Reads and writes tar archives as streams, and decompresses them."""
