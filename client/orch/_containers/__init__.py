"""Creates and controls standalone containers, which ``orch run`` and ``docker run`` start outside any service."""
