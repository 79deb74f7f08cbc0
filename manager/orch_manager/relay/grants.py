"""Temporary grants that let a node fetch an image or credentials while it serves a client's call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from orch_proto.node_pb2 import RelayCall

_BUILD: Final = "build"


class NodeGrants:
    """The active grants. They are kept in the leader's memory, because it relays every such call."""

    def __init__(self) -> None:
        self._active: Counter[tuple[str, str]] = Counter()

    @contextmanager
    def granted(self, node_id: str, call: RelayCall) -> Iterator[None]:
        """Grants a node the access that a call needs, for the duration of the context."""
        grant = node_id, _BUILD if call.HasField("image_build") else call.image_fetch.image_id
        self._active[grant] += 1
        try:
            yield
        finally:
            self._active[grant] -= 1
            if not self._active[grant]:
                del self._active[grant]

    def may_fetch(self, node_id: str, image_id: str) -> bool:
        """Returns whether a node has a grant to fetch an image."""
        return (node_id, image_id) in self._active

    def may_build(self, node_id: str) -> bool:
        """Returns whether a node has a grant for a build."""
        return (node_id, _BUILD) in self._active
