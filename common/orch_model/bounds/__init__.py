"""The limits of every field of every request: their kinds, their table, and the check that applies them."""
