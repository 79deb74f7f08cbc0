"""Answers whether every service can still run with its data. See docs/decisions/0099-lost-data.md."""
