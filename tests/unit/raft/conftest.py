"""Fixtures for the tests of running embedded datastores."""

from support.raft.fixtures import steady_leader  # noqa: F401 -- fixtures
