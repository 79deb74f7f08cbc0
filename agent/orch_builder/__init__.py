"""Builds images from Dockerfiles.

`build_session.serve` serves one client, and `builder.Builder` runs its build. Both block, so the agent calls them in a
worker process.
"""
