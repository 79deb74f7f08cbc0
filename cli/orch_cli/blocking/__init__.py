"""Runs read-only commands on a local socket without grpc and asyncio, which take longer to import than the command."""
