"""The JSON request protocol that the supervisor and the network process serve on their Unix sockets.

`wire` defines the format, `server` has the base class of both servers, and `client` has a blocking client.
"""
