"""Replicates volumes asynchronously: keeps a recent snapshot of each on another node. See decision 108."""
