"""The web page: its files, sign-in, and the calls that it makes over a WebSocket."""
