"""DNS for tasks. ``server`` answers queries from the records in ``zone`` and sends the rest to ``upstream``."""
