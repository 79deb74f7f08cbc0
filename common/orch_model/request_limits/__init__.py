"""The limits of every field of every request: their kinds, their names, and the check that applies them."""
