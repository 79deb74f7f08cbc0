"""Fixtures for the tests of images and registries."""

from support.images.fixtures import loopback_only, store, without_proxy  # noqa: F401 -- fixtures
