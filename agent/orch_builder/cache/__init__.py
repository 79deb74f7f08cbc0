"""Manages build caches: cache mounts, the size of all cached data, and timeouts for shared caches."""
