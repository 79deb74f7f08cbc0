"""Rules for image names, registries and platforms."""
