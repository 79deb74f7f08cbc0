"""Sends notifications when a problem appears in the cluster, and when it clears. See decision 63."""
