"""The client side of containers outside any service."""
