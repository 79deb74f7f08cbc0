"""The containers that RUN steps run in, and their network."""
