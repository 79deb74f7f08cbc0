"""Message transport: `interface` defines it, and `client` and `service` implement it over gRPC."""
