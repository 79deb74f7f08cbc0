"""Serves the control socket of the network process, stores the desired state, and reconciles the kernel with it."""
