"""Connects the client to a cluster: resolves addresses and contexts, opens channels, fails over and reconnects."""
