"""Checks that each service can still run on the nodes that have its volumes. See docs/decisions/0099-lost-data.md."""
