"""Tells people when a problem appears and when it clears. See decision 63."""
