"""Client-side operations on standalone containers."""
