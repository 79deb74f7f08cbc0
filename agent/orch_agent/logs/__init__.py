"""The logs of tasks: reading, searching and keeping them."""
