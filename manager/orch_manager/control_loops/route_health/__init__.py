"""Detects the HTTP routes whose requests are failing, and diagnoses the cause."""
