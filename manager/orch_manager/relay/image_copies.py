"""Replicates each image that is in no registry to a second node (decision 99).

Only the nodes know which images they have. The leader asks them, and caches the answers for a while.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.permits import NodePermits
from orch_manager.relay.reader import RelayReader
from orch_manager.releases.local_images import changes_local_images, local_images
from orch_manager.state.image_sources import sources_first
from orch_manager.state.task_states import unschedulable_reason
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.changes import Event
from orch_manager.store.store import Store
from orch_manager.store.watch import Resync
from orch_proto import defaults
from orch_proto.control_pb2 import UncopiedImage
from orch_proto.node_pb2 import (
    ImageFetchCall,
    ImageInspectCall,
    ImagePullCall,
    NodeCall,
    RegistryLogin,
    RelayCall,
)
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.errors import OrchError, Unavailable
from orch_support import loggers

_log = loggers.get("images")
_COPIES: Final = 2
#: The pause before each round of checks. A deploy's tasks often make the second copy in the meantime.
_SETTLE_S: Final = 3.0
_TARGETS_PER_ATTEMPT: Final = 3
#: The timeout for one copy, so that it does not delay other images. The node keeps fetching, and a later attempt finds
#: the copy.
_FETCH_TIMEOUT_S: Final = 600.0


class ImageCopies:
    """The leader's service that copies an image to a second node if it is on only one node and in no registry."""

    def __init__(
        self, store: Store, calls: NodeCallClient, broker: RelayBroker, permits: NodePermits, clock: Clock
    ) -> None:
        self._store = store
        self._calls = calls
        self._broker = broker
        self._permits = permits
        self._clock = clock
        #: The cached result of `local_images` (names by image ID), or None if it must be read again.
        self._names: dict[str, str] | None = None
        #: By image ID: the IDs of the nodes that had the image at the last check, and when to check again.
        self._nodes_by_image: dict[str, set[str]] = {}
        self._due_s: dict[str, float] = {}
        self._failures: dict[str, UncopiedImage] = {}

    def uncopied(self) -> list[UncopiedImage]:
        """Returns the images that are on only one node because copying them has failed, each with the reason."""
        return list(self._failures.values())

    async def run(self) -> None:
        """Keeps each image that is in no registry on two nodes, for as long as this manager is the leader.

        It checks the images periodically, and after each change to services, stacks or nodes.
        """
        signal = self._store.signal(Service, Stack, Node)
        changes = self._store.watch(Service, Stack)
        self._names = None

        async def step() -> float | None:
            await asyncio.sleep(_SETTLE_S)
            signal.take()
            await self._check_all(changes.drain())
            now_s = self._clock.monotonic_s()
            return min((due_s - now_s for due_s in self._due_s.values()), default=None)

        try:
            await background.repeat("image-copies", step, signal.wake)
        finally:
            signal.close()
            changes.close()
            for image_id in list(self._due_s):
                self._forget(image_id)

    async def bring(self, node_id: str, image_id: str, name: str, login: RegistryLogin | None = None) -> None:
        """Makes a node obtain an image, unless it already has the image.

        An `image_id` of the form NAME@DIGEST is pulled from its registry, with `login`. Any other image is fetched from
        another node.

        Raises:
            OrchError: the node is unreachable, or no other node can supply the image.
        """
        result = await self._calls.ask(node_id, NodeCall(image_inspect=ImageInspectCall(reference=image_id)))
        if "@" in image_id and not result.image_inspect.image.id:
            await self._run(node_id, name, RelayCall(image_pull=ImagePullCall(reference=image_id, login=login)))
        elif "@" not in image_id and result.image_inspect.image.id != image_id:
            await self._fetch(node_id, image_id, name)

    def _updated_names(self, names: dict[str, str] | None, events: Sequence[Event | Resync]) -> dict[str, str]:
        if names is None or any(isinstance(each, Resync) or changes_local_images(each) for each in events):
            return local_images(self._store)
        return names

    async def _check_all(self, events: Sequence[Event | Resync]) -> None:
        earlier, self._names = self._names, None
        if len(self._store.all(Node)) >= _COPIES:
            self._names = await self._store.read_in_thread("", partial(self._updated_names, earlier, events))
        names = self._names or {}
        for image_id in self._due_s.keys() - names.keys():
            self._forget(image_id)
        if not names:
            return
        ready = {node.id for node in await self._calls.nodes_to_call(None)}
        for image_id, name in names.items():
            is_due = self._due_s.get(image_id, 0) <= self._clock.monotonic_s()
            if is_due or not self._nodes_by_image[image_id] <= ready:
                await self._check(image_id, name)

    def _forget(self, image_id: str) -> None:
        del self._due_s[image_id]
        del self._nodes_by_image[image_id]
        self._failures.pop(image_id, None)

    async def _check(self, image_id: str, name: str) -> None:
        nodes_with_image = await self._find_nodes_with_image(image_id)
        failure = None
        if len(nodes_with_image) == 1:
            source = nodes_with_image[0]
            for target in _targets(self._calls.ready_nodes(), source):
                try:
                    await self._fetch(target.id, image_id, name)
                except OrchError as error:
                    _log.warning("image.copy_failed", image=name, node=target.id, error=error)
                    why = f"{target.description.hostname} could not take a copy: {error.why or error.what}"
                    failure = UncopiedImage(id=image_id, name=name, node_id=source.id, why=why)
                else:
                    _log.info("image.copied", image=name, node=target.id)
                    nodes_with_image.append(target)
                    failure = None
                    break
        if failure is None:
            self._failures.pop(image_id, None)
        else:
            self._failures[image_id] = failure
        wait_ms = defaults.IMAGE_COPIES_CHECK_MS if len(nodes_with_image) >= _COPIES else defaults.IMAGE_COPY_RETRY_MS
        self._nodes_by_image[image_id] = {node.id for node in nodes_with_image}
        self._due_s[image_id] = self._clock.monotonic_s() + wait_ms / 1000

    async def _find_nodes_with_image(self, image_id: str) -> list[Node]:
        """Returns up to two ready nodes that have an image. The nodes that had it at the last check are asked first."""
        known = self._nodes_by_image.get(image_id, set())
        nodes = sorted(sources_first(self._calls.ready_nodes()), key=lambda node: node.id not in known)
        found: set[str] = set()
        call = NodeCall(image_inspect=ImageInspectCall(reference=image_id))
        async for responses in self._calls.call_in_waves(nodes, call):
            found.update(each.node_id for each in responses if each.result.image_inspect.image.id == image_id)
            if len(found) >= _COPIES:
                break
        return [node for node in nodes if node.id in found][:_COPIES]

    async def _fetch(self, node_id: str, image_id: str, name: str) -> None:
        call = RelayCall(image_fetch=ImageFetchCall(reference=name, image_id=image_id, keeps_names=True))
        await self._run(node_id, name, call)

    async def _run(self, node_id: str, name: str, call: RelayCall) -> None:
        what = f"cannot copy the image {name}"
        try:
            with self._permits.permitting(node_id, call):
                async with asyncio.timeout(_FETCH_TIMEOUT_S), self._broker.open(node_id, call) as relay:
                    await RelayReader(relay, what, node_name(self._store, node_id)).result()
        except TimeoutError as error:
            raise Unavailable(what, f"it took more than {_FETCH_TIMEOUT_S:g} s") from error


def _targets(ready: Sequence[Node], source: Node) -> list[Node]:
    """Returns up to three ready nodes to try for the second copy of an image that only `source` has.

    Managers come first, because they may read every image anyway.
    """
    others = [node for node in ready if node.id != source.id]
    others.sort(key=lambda node: (node.role != NODE_ROLE_MANAGER, bool(unschedulable_reason(node)), node.id))
    return others[:_TARGETS_PER_ATTEMPT]
