"""The gateway: serves HTTP to clients that do not speak gRPC."""
