"""Temporary permits that let a node fetch an image or credentials while it serves a client's call."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from orch_proto.node_pb2 import RelayCall


class NodePermits:
    """The active permits. They are kept in the leader's memory, because it relays every such call."""

    def __init__(self) -> None:
        self._active: list[tuple[str, RelayCall]] = []

    @contextmanager
    def permitting(self, node_id: str, call: RelayCall) -> Iterator[None]:
        """Gives a node the access that a call needs, for the duration of the context."""
        self._active.append((node_id, call))
        try:
            yield
        finally:
            self._active.remove((node_id, call))

    def may_fetch(self, node_id: str, image_id: str) -> bool:
        """Returns whether a node may fetch an image."""
        return any(node == node_id and call.image_fetch.image_id == image_id for node, call in self._active)

    def may_build_on(self, node_id: str, name: str) -> bool:
        """Returns whether a node is running a build that uses an image."""
        return any(node == node_id and name in call.image_build.bases for node, call in self._active)

    def may_log_in(self, node_id: str, registry: str) -> bool:
        """Returns whether a node is running a build that pulls from a registry."""
        return any(node == node_id and registry in call.image_build.registries for node, call in self._active)
