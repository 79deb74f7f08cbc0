"""Assigns tasks to nodes: filters out unsuitable nodes, then spreads the tasks over the rest."""
