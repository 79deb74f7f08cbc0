"""Converts one service of a stack file into a ``ServiceSpec``.

``spec.read_service`` is the entry point, and the other modules each parse a group of attributes. They add errors to the
shared `Report` instead of raising them, so that one run finds all errors.
"""
