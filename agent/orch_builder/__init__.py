"""Builds images from Dockerfiles.

Start with `builder.Builder`. All code is blocking, so the agent calls it from a thread or a worker process.
"""
