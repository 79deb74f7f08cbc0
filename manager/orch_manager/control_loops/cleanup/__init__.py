"""The garbage collection and housekeeping loops, for old tasks, removed objects, lost nodes and timestamps."""
