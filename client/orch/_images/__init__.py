"""Images and their transfers."""
