"""Installs orch on hosts, for ``orch node add``, ``orch node upgrade`` and the wheel's own installer."""
