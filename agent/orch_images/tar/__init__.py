"""Streaming readers for tar archives and their compression formats."""
