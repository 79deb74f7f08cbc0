"""Runs the containers of RUN steps, and sets up their network."""
