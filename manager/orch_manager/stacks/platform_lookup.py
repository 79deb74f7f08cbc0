"""Looks up which platforms a pinned image supports, if the pin came without them.

That happens when the pin is from a node's image store or from a client. The platforms only guide the scheduler, so a
lookup that fails or takes too long leaves them unknown.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.stacks.images import Pin, in_batches, resolve_in_registry
from orch_manager.state.image_platforms import Platforms, from_report, is_same_image, platforms_of, set_platforms
from orch_manager.state.image_sources import is_trusted
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.node_pb2 import ImageInspectCall, NodeCall, RegistryLogin
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import OrchError

type _Credentials = Callable[[str], RegistryLogin | None]
_WAIT_S = defaults.IMAGE_PLATFORMS_WAIT_MS / 1000


class PlatformLookup:
    """Finds the platforms (OS and architecture) that the pinned images of some services support.

    It looks in the stored services, then on the trusted nodes, and then in the registry.

    Args:
        reader: the cluster state.
        calls: sends requests to nodes.
        specs: the services of the request.
        credentials_for: returns the credentials for an image's registry. Without it, no registry is asked.
    """

    def __init__(
        self,
        reader: StoreReader,
        calls: NodeCallClient,
        specs: Sequence[ServiceSpec],
        credentials_for: _Credentials | None = None,
    ) -> None:
        self._calls = calls
        self._specs = specs
        self._credentials_for = credentials_for
        services = [service for spec in specs for service in reader.find(Service, name=spec.annotations.name)]
        self._stored = [spec.task for service in services for spec in (service.spec, service.previous.spec)]

    async def completed(self, pins: Mapping[str, Pin]) -> dict[str, Pin]:
        """Returns a copy of `pins` in which the missing platforms of the services' container images are filled in."""
        containers = {spec.task.container.image: spec.task.container for spec in self._specs}
        unknown = [image for image in containers if not pins[image].platforms]
        found = await in_batches(
            lambda image: self._find(image, pins[image].digest, containers[image].pull_policy), unknown
        )
        learned = {image: replace(pins[image], platforms=each) for image, each in zip(unknown, found, strict=True)}
        return {**pins, **learned}

    async def complete_specs(self) -> None:
        """Fills in the missing image platforms directly in the services' specs.

        This is for a rollback, whose restored specs already contain their pins.
        """
        unknown = [spec.task for spec in self._specs if not platforms_of(spec.task)]
        found = await in_batches(lambda task: self._find(task.container.image, task.container.image_digest), unknown)
        for task, platforms in zip(unknown, found, strict=True):
            set_platforms(task, platforms)

    async def _find(self, image: str, digest: str, pull_policy: str = "") -> Platforms:
        if "sha256:" not in digest:
            return ()  # This is a placeholder that a plan uses for an unresolved image.
        stored = [task for task in self._stored if is_same_image(digest, task.container.image_digest)]
        platforms = max(map(platforms_of, stored), key=len, default=()) or await self._ask_nodes(image, digest)
        # Ask the registry only for a new pin. Otherwise each update of a service would wait again for a registry that
        # is unreachable.
        is_new_in_registry = not stored and "@" in digest and pull_policy != "never"
        if platforms or not is_new_in_registry or self._credentials_for is None:
            return platforms
        with suppress(OrchError, TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                result = await resolve_in_registry(self._calls, digest, "", self._credentials_for(image))
                return from_report(result.platforms)
        return ()

    async def _ask_nodes(self, image: str, digest: str) -> Platforms:
        """Asks the trusted nodes which platforms an image supports. The result is empty if none knows in time.

        An untrusted node could claim that the image runs on no platform but its own.
        """
        trusted = [node for node in self._calls.ready_nodes() if is_trusted(self._calls.teams, node, image)]
        call = NodeCall(image_inspect=ImageInspectCall(reference=digest))
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                async for responses in self._calls.call_in_waves(trusted, call):
                    for response in responses:
                        if offered := response.result.image_inspect.platforms:
                            return from_report(offered)
        return ()
