"""Manages the images on the nodes: lists, pulls, pushes and builds them, and copies them between nodes."""
