"""The flags of ``orch service create`` and ``update``, which edit a spec in Docker's format."""
