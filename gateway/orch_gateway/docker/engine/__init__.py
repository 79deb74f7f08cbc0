"""Endpoints for the objects of one node: containers, images and volumes."""
