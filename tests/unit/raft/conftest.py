"""Fixtures for the tests of running Raft engines."""

from support.raft.fixtures import steady_leader  # noqa: F401 -- fixtures
