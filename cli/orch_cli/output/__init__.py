"""Output formatting: tables, templates, durations, sizes and JSON."""
