"""Access control for users who are limited to a stack prefix."""
