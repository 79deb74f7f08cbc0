"""Access control for deployers: stack prefixes, protected services, and the lookup of names."""
