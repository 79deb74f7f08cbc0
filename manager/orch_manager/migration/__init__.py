"""Moves a running cluster to another datastore. docs/decisions/0060-migration.md explains the protocol."""
