"""The control socket of the network process, and the desired state behind it."""
