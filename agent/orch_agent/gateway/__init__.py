"""The sockets of the Docker Engine API, and the gateway process that serves them."""
