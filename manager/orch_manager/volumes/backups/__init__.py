"""Schedules and runs the backups of volumes, images and the cluster's state. Decision 100 describes the model."""
