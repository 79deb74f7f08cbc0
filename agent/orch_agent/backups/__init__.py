"""Runs restic for the leader. Decision 100 describes the model."""
