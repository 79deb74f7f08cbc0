"""Relays streaming calls, such as logs, exec and image transfers, between clients and nodes.

The agent opens a stream to the manager on request, and the manager pipes frames in both directions.
"""
