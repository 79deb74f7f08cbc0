"""Streaming calls to nodes. The agent opens a stream on request, and the manager pipes frames in both directions."""
