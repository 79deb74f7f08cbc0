"""Endpoints for the objects of the cluster: services, tasks, nodes, networks, secrets and configs."""
