"""Rules for who may do what: roles, teams and privileges."""
