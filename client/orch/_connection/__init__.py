"""Reaches a cluster: targets, contexts, channels, failover and reconnection."""
