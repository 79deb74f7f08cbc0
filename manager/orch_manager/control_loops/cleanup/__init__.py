"""Housekeeping loops for old tasks, removed objects, lost nodes and timestamps."""
