"""Opens the cluster's state in every schema that a release has stored, and migrates it to the current one.

Only this package knows about schema versions and the *old form* of the state, which is the state in any earlier
schema. See docs/internals/upgrades.md.
"""
