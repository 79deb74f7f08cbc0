"""Serves BuildKit's gRPC protocol to buildx, and runs the builds with orch's own builder.

Plain ``docker build`` uses buildx too. See decision 107.
"""
