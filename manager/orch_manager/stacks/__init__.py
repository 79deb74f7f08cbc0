"""Deploys, rolls back, stops and removes whole stacks.

A deploy validates the spec, resolves its images, compares it with the stored objects, and writes the changes in one
transaction. A plan takes the same steps but skips the write.
"""
