"""Lookups, predicates and helpers for the cluster's state, which the API and the control loops share."""
