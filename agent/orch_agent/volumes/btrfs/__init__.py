"""The pool: a node's btrfs file system for the volumes that need snapshots. See decision 108."""
