"""What nodes are told to do now on somebody's behalf: it lets them ask for what that takes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from orch_proto.node_pb2 import RelayCall

_BUILD: Final = "build"


class Errands:
    """In the leader's memory, as every such call passes through it."""

    def __init__(self) -> None:
        self._now: Counter[tuple[str, str]] = Counter()

    @contextmanager
    def told(self, node_id: str, call: RelayCall) -> Iterator[None]:
        """While the block lasts, the node is about what the call says."""
        errand = node_id, _BUILD if call.HasField("image_build") else call.image_fetch.image_id
        self._now[errand] += 1
        try:
            yield
        finally:
            self._now[errand] -= 1
            if not self._now[errand]:
                del self._now[errand]

    def fetches(self, node_id: str, image_id: str) -> bool:
        """Whether the node was told to fetch an image."""
        return (node_id, image_id) in self._now

    def builds(self, node_id: str) -> bool:
        """Whether the node was told to build."""
        return (node_id, _BUILD) in self._now
