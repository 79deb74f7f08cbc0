"""Temporary permits that let a node fetch an image or credentials while it serves a client's call."""

from collections.abc import Iterator
from contextlib import contextmanager

from orch_proto.node_pb2 import RelayCall


class NodePermits:
    """Tracks which images and registry credentials each node may obtain for the calls that it is running.

    The permits are kept only in the leader's memory, because the leader relays every such call.
    """

    def __init__(self) -> None:
        self._active: list[tuple[str, RelayCall]] = []

    @contextmanager
    def permitting(self, node_id: str, call: RelayCall) -> Iterator[None]:
        """Lets a node obtain the images and registry credentials that `call` needs, during the `with` block."""
        self._active.append((node_id, call))
        try:
            yield
        finally:
            self._active.remove((node_id, call))

    def may_fetch(self, node_id: str, image_id: str) -> bool:
        """Returns whether a node may fetch an image, because it is running a relayed call to fetch that image."""
        return any(node == node_id and call.image_fetch.image_id == image_id for node, call in self._active)

    def may_build_on(self, node_id: str, name: str) -> bool:
        """Returns whether a node is running a build that names this image as a base, and so may fetch the image."""
        return any(node == node_id and name in call.image_build.bases for node, call in self._active)

    def may_log_in(self, node_id: str, registry: str) -> bool:
        """Returns whether a node is running a build that pulls from a registry, and so may get its credentials."""
        return any(node == node_id and registry in call.image_build.registries for node, call in self._active)
