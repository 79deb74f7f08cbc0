"""The btrfs file system that holds the volumes with snapshots. See decision 108."""
