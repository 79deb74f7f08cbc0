"""Image layers on disk: unpacking, packing, stacking and writable snapshots."""
