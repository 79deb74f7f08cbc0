"""The host that the node runs on: its resources, health, routes, processes and systemd."""
