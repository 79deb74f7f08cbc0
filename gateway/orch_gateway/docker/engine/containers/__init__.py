"""The endpoints below /containers and /exec, and the logs of services and tasks."""
