"""Moves a running cluster to another consensus engine. docs/decisions/0060-migration.md explains the protocol."""
