"""The parts of an image build that the client and the builder on the node share.

These are the session protocol, the Dockerfile parser and the rules for build contexts.
"""
