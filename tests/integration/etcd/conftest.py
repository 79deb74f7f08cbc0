"""Fixtures for the tests of the etcd datastore."""

from support.etcd.fixtures import cluster, etcd, impatient, on_own  # noqa: F401 -- fixtures
