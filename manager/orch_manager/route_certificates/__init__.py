"""Provides TLS certificates for the hosts of routes, from the local CA, an ACME server or a user's secret."""
