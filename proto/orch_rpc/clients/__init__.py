"""Sequences of calls that the command line and the gateway share."""
