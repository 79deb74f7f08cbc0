"""Pulls and pushes images using the OCI distribution protocol and its Docker predecessor."""
