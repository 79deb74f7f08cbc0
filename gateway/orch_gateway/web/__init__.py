"""The server side of the web UI: its static files, sign-in, and the calls made over its WebSocket.

In this package a *page* is one open browser tab, and a *feed* is the live cluster state that tabs share. See
docs/internals/web.md.
"""
