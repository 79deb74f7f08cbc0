"""Upgrades the cluster's stored state from the previous feature release, with a one-time schema migration.

Only this package knows about schema versions and the *old form* of the state, which is the state in the previous
release's schema. See docs/decisions/0109-one-form-of-the-state.md.
"""
