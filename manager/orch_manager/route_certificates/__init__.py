"""Certificates for the hosts of routes: from the local CA, from an ACME server or from a secret."""
