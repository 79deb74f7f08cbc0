"""The on-disk log: encrypted, checksummed segments and snapshots that survive power loss."""
