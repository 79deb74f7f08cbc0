"""The cache mounts of RUN steps, and the measuring and trimming of everything that builds keep."""
