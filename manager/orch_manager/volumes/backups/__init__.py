"""Decides when to back up what, and keeps the record. Decision 100 describes the model."""
