"""The events of the cluster: derived from the log by every manager, stored, and read."""
