"""Support for the commands that work with containers: streams, detach keys, archives and run options."""
