"""The Docker API's endpoints for the objects of one node: containers, images, builds and volumes."""
