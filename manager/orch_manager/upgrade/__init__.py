"""Upgrades from the previous feature release. Only this package knows schema versions and the old form of the state.

See docs/decisions/0109-one-form-of-the-state.md.
"""
