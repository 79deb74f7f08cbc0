"""Tables that list every Compose attribute, its allowed YAML types and how far orch supports it.

The tables drive validation, merging and the support matrix in ``docs/reference/compose.md``. They are based on the
Compose Specification's schema and docker/cli's stack loader.
"""
