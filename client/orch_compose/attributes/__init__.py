"""The tables of Compose attributes and their level of support.

They drive validation, merging and the support matrix in ``docs/reference/compose.md``. Sources: the Compose
Specification's schema and docker/cli's stack loader.
"""
