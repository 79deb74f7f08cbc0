"""Rules for routes, which send HTTP requests for a host to a service."""
