"""Installs orch on hosts."""
