"""The rules for backups that managers, nodes and clients share."""
