"""Housekeeping loops for old tasks, removed objects, lost nodes, timestamps and volume claims."""
