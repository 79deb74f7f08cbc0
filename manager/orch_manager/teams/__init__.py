"""Creates, changes and removes teams. Nothing else changes the owner of an object."""
