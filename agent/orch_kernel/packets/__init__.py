"""The protocol of the supervisor's and the network process's sockets: its format, a server and a blocking client."""
