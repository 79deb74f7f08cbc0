"""Runs read-only commands on a local socket, avoiding the slow imports of grpc and asyncio."""
