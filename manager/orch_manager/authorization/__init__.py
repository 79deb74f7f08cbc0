"""What a user who is limited to a stack prefix may read and change."""
