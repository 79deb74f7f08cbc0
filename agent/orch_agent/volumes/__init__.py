"""Named volumes and the file systems mounted for them."""
