"""Runs a cluster on one machine. Each node is a network namespace with its own daemon, attached to a bridge."""
