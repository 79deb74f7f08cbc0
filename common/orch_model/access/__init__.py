"""Rules for who may do what: roles, stack prefixes, privileges and node policy."""
