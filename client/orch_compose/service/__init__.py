"""Converts the attributes of one service into a ``ServiceSpec``."""
