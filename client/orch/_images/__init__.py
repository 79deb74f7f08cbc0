"""Images: their transfers, builds and registries."""
