"""Opens the sockets of the Docker Engine API and the web UI, and starts the gateway process that serves them."""
