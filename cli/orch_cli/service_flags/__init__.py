"""The flags of ``orch service create|update``, which edit a service's spec in Docker's JSON format."""
