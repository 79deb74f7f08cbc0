"""The web UI: its files, sign-in, and the calls that it makes over a WebSocket."""
