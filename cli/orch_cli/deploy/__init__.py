"""The client side of a deploy: builds and distributes images, and waits for the stack to converge."""
