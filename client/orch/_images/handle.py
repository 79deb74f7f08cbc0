"""The `client.images` handle, which manages the images on the nodes."""

import asyncio
import builtins
import shlex
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from typing import BinaryIO, Final

from orch._builds.attempts import JoinedProgress, run_to_end
from orch._builds.local_source import local_source
from orch._builds.platforms import build_and_push, without_unwritable_caches
from orch._builds.session import OnEvent, report
from orch._builds.source import BuildSource
from orch._builds.transports import local_transport, run_through_manager
from orch._connection.connection import Connection
from orch._connection.reconnect import repeating
from orch._images.delivery import DeliveryResult, current_image, deliver, inspect_call, source_of
from orch._images.transfer import OnProgress, outputs, transfer
from orch._node_calls import NodeResult, call_nodes
from orch_model.access.image_scope import ImageScope
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.spec import Build, BuildResult
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall, RelayCall
from orch_rpc.errors import OrchError

#: The timeout for checking other nodes for newer base images. It is short because a build needs neither a quorum nor
#: the other nodes.
_BASES_WAIT_S: Final = 2.0


class Images:
    """Manages the images on the cluster's nodes. Each node has its own images and tags.

    A `node` argument is a node's name or ID. A method that calls several nodes raises an error only if all of them
    fail, and otherwise reports failures as notices. Transfers, and builds that a manager relays, time out after four
    hours.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self, *, node: str = "") -> builtins.list[calls.ImageSummary]:
        """Returns the images of one node, or of all ready nodes. An image appears once for each node that has it."""
        call = NodeCall(image_list=calls.ImageListCall())
        responses = await call_nodes(self._connection, call, "list the images", node)
        return [_located(image, response) for response in responses for image in response.result.image_list.images]

    async def inspect(self, reference: str, *, node: str = "") -> builtins.list[calls.ImageInspectResult]:
        """Returns the details of an image, given its name or ID, once for each node that has it.

        The same name may refer to different images on different nodes.

        Raises:
            NotFound: no node has the image.
        """
        responses = await call_nodes(self._connection, inspect_call(reference), f"inspect the image {reference}", node)
        for response in responses:
            _located(response.result.image_inspect.image, response)
        return [response.result.image_inspect for response in responses]

    async def tag(self, source: str, target: str, *, node: str = "") -> None:
        """Tags the image `source` as `target`, on one node or on all nodes that have the image.

        Raises:
            NotFound: no node has the image.
        """
        # Tag by ID. Otherwise, a node on which `source` names an outdated image would tag that image, and the tag would
        # count as the newest.
        image = await self._tagged_last(source, node)
        call = NodeCall(image_tag=calls.ImageTagCall(source=image.id, target=target))
        await call_nodes(self._connection, call, f"tag the image {source}", node)

    async def remove(
        self, reference: str, *, force: bool = False, node: str = ""
    ) -> builtins.list[NodeResult[calls.ImageRemoveResult]]:
        """Removes an image's tag from one node or from all nodes, and deletes the image if that was its last tag.

        Args:
            reference: the image's name or ID.
            force: also untag an image that a task or container uses, or remove by ID an image with several names.
            node: remove it only from this node.

        Returns:
            What was untagged and deleted on each node.

        Raises:
            NotFound: no node has the image.
            FailedPrecondition: the image is in use.
        """
        call = NodeCall(image_remove=calls.ImageRemoveCall(reference=reference, force=force))
        responses = await call_nodes(self._connection, call, f"remove the image {reference}", node)
        return [NodeResult(each.node_id, each.node_hostname, each.result.image_remove) for each in responses]

    async def prune(
        self,
        *,
        tagged: bool = False,
        only: calls.PruneFilter | None = None,
        node: str = "",
        on_progress: OnProgress = None,
    ) -> calls.ImagePruneResult:
        """Removes the untagged images on one node that no task or service needs, and returns what was removed.

        Args:
            tagged: also remove unused tagged images and the build cache.
            only: remove only the images that match this filter, and keep the build cache.
            node: the node to prune. The default is the connected manager's node.
            on_progress: called with each progress report.
        """
        call = RelayCall(image_prune=calls.ImagePruneCall(all=tagged, filter=only))
        action = f"remove unused images on node {node}" if node else "remove unused images"
        attempt = partial(transfer, self._connection, call, action, node, on_progress=on_progress)
        return (await repeating(self._connection, attempt)).image_prune

    async def prune_build_cache(self, *, node: str = "", on_progress: OnProgress = None) -> calls.ImagePruneResult:
        """Removes the unused build cache of one node, by default the connected manager's node."""
        call = RelayCall(image_prune=calls.ImagePruneCall(only_build_cache=True))
        action = f"remove the build cache on node {node}" if node else "remove the build cache"
        attempt = partial(transfer, self._connection, call, action, node, on_progress=on_progress)
        return (await repeating(self._connection, attempt)).image_prune

    async def disk_usage(
        self, *, node: str = "", only_containers: bool = False
    ) -> builtins.list[NodeResult[calls.DiskUsageResult]]:
        """Returns the disk space used by the images, containers, volumes and build cache of each node.

        Args:
            node: measure only this node, instead of all ready nodes.
            only_containers: measure only the containers, because measuring volumes can take a long time.
        """
        call = NodeCall(disk_usage=calls.DiskUsageCall(only_containers=only_containers))
        responses = await call_nodes(self._connection, call, "read the disk usage", node)
        return [NodeResult(each.node_id, each.node_hostname, each.result.disk_usage) for each in responses]

    # ---- transfers -----------------------------------------------------------------------------------

    async def resolve(
        self, reference: str, *, node: str, login: calls.RegistryLogin | None = None
    ) -> calls.ImageResolveResult:
        """Looks up an image's digest and platforms in its registry, without pulling the image.

        The request is made from `node`. `login` and the errors are the same as for `pull`.
        """
        call = NodeCall(image_resolve=calls.ImageResolveCall(reference=reference, login=login, describe=True))
        return (await call_nodes(self._connection, call, f"resolve {reference}", node))[0].result.image_resolve

    async def pull(
        self,
        reference: str,
        *,
        platform: str = "",
        login: calls.RegistryLogin | None = None,
        node: str = "",
        on_progress: OnProgress = None,
    ) -> None:
        """Downloads an image from its registry to a node.

        Args:
            reference: ``NAME[:TAG|@DIGEST]``.
            platform: ``OS/ARCH[/VARIANT]``. The default is the best match for the node.
            login: the registry credentials. The default is the cluster's login, or else the node's own.
            node: the node that pulls the image. The default is the connected manager's node.
            on_progress: called with each progress report.

        Raises:
            NotFound: the registry has no such image.
            OrchError: the registry is unreachable or denies access.
        """
        call = RelayCall(image_pull=calls.ImagePullCall(reference=reference, login=login, platform=platform))
        await transfer(self._connection, call, f"pull {reference}", node, on_progress=on_progress)

    async def push(
        self,
        reference: str,
        *,
        login: calls.RegistryLogin | None = None,
        node: str = "",
        on_progress: OnProgress = None,
    ) -> calls.ManifestDescriptor:
        """Pushes an image to the registry that its name specifies, and returns the digest and size of its manifest.

        Args:
            reference: ``NAME[:TAG]``.
            login: the registry credentials, with the same default as in `pull`.
            node: the node to push from. The default is any node that has the image.
            on_progress: called with each progress report.

        Raises:
            NotFound: no node has the image.
            FailedPrecondition: the name refers to different images on different nodes, or the registry refuses the
                image.
        """
        action = f"push {reference}"
        pushed = calls.ManifestDescriptor()
        source = source_of(await call_nodes(self._connection, inspect_call(reference), action, node), "", action)
        call = RelayCall(image_push=calls.ImagePushCall(reference=reference, login=login))
        async with aclosing(outputs(self._connection, call, action, source.node_id, on_progress=on_progress)) as stream:
            async for output in stream:
                pushed.MergeFrom(output.pushed)
        return pushed

    async def deliver(self, reference: str, *, node: str = "", on_progress: OnProgress = None) -> DeliveryResult:
        """Copies an image from one node to all other ready nodes, without using a registry.

        Nodes on which the name already refers to that image are skipped. The result lists the outcome for each node.

        Args:
            reference: the image's name.
            node: the node whose image to copy. It is required if the name refers to different images on different
                nodes.
            on_progress: called with the progress reports of all receiving nodes.

        Raises:
            NotFound: no node has the image.
            FailedPrecondition: the name refers to different images on different nodes.
        """
        return await deliver(self._connection, reference, "", node, on_progress or _ignore)

    async def save(self, first: str, *others: str, node: str = "") -> AsyncGenerator[bytes]:
        """Exports images as a tar archive, and yields the archive in chunks.

        The archive is valid both in the format of ``docker save`` and as an OCI image layout.

        Args:
            first: the name or ID of an image.
            *others: more images from the same node. Shared layers are saved once.
            node: the node to export from. The default is the node on which `first` was tagged most recently.

        Raises:
            NotFound: the node lacks one of the images.
        """
        node_id = (await self._tagged_last(first, node)).node_id
        references = (first, *others)
        call = RelayCall(image_save=calls.ImageSaveCall(references=references))
        async with aclosing(outputs(self._connection, call, f"save {' '.join(references)}", node_id)) as stream:
            async for output in stream:
                if output.data:
                    yield output.data

    async def load(
        self, archive: BinaryIO | AsyncIterable[bytes], *, node: str = "", on_progress: OnProgress = None
    ) -> builtins.list[calls.ImageSummary]:
        """Loads the images in an archive into a node, and returns them.

        Args:
            archive: an open file or its chunks, in the format of ``docker save`` or an OCI layout.
            node: the node that receives the images. The default is the connected manager's node.
            on_progress: called with each progress report.

        Raises:
            OrchError: the archive is unreadable or invalid.
        """
        call = RelayCall(image_load=calls.ImageLoadCall())
        loaded = await transfer(self._connection, call, "load images", node, on_progress=on_progress, upload=archive)
        return [*loaded.images]

    async def import_archive(
        self,
        archive: BinaryIO | AsyncIterable[bytes],
        reference: str,
        *,
        changes: Iterable[str] = (),
        platform: str = "",
        node: str = "",
        on_progress: OnProgress = None,
    ) -> calls.ImageSummary:
        """Creates an image from a tar archive of a root file system, as ``docker import`` does, and returns it.

        Args:
            archive: an open tar file or its chunks.
            reference: the new image's name.
            changes: Dockerfile instructions to apply to the image's configuration, such as ``CMD ["/bin/sh"]``.
            platform: the image's ``OS/ARCH[/VARIANT]``. The default is the node's platform.
            node: the node that stores the image. The default is the connected manager's node.
            on_progress: called with each progress report.

        Raises:
            OrchError: the archive is unreadable or invalid, or a change is invalid.
        """
        call = RelayCall(image_import=calls.ImageImportCall(reference=reference, changes=changes, platform=platform))
        action = f"import {reference or 'an image'}"
        return (await transfer(self._connection, call, action, node, on_progress=on_progress, upload=archive)).images[0]

    async def _tagged_last(self, reference: str, node: str) -> calls.ImageSummary:
        images = (found.image for found in await self.inspect(reference, node=node))
        return max(images, key=lambda image: image.tagged_at_unix_ms)

    # ---- builds --------------------------------------------------------------------------------------

    async def build(
        self,
        build: Build,
        *,
        source: BuildSource | None = None,
        node: str = "",
        on_event: Callable[[BuildEvent], object] | None = None,
    ) -> BuildResult:
        """Builds an image from a Dockerfile on a node, and returns the result. Cancelling the call stops the build.

        Args:
            build: what to build, such as ``Build("./web", image="web:1")``.
            source: supplies the Dockerfile, contexts, secrets, SSH agents and logins. By default, they are read from
                this machine.
            node: the node that builds. The default is the connected manager's node, or else the first node that meets
                the team's constraints. With `Build.push`, each platform is by default built on a node of its
                architecture, if there is one.
            on_event: called with the progress and the output of the steps, which a raised error does not include. If
                the callback returns an awaitable, the build waits for it.

        Raises:
            InvalidArgument: a local input, such as the context or the Dockerfile, is unusable.
            FailedPrecondition: the Dockerfile is invalid, or a step or the push failed.
            NotFound: a base image does not exist.
            PermissionDenied: the user may not assign the name or push, or a step needs a privilege that is denied.
            Unavailable: the connection to the builder was lost.
        """
        result = await self._build(build, source, node, on_event)
        if on_event:
            await self.warn_of_newer_bases(result, on_event)
        return result

    async def warn_of_newer_bases(self, result: BuildResult, on_event: Callable[[BuildEvent], object]) -> None:
        """Sends a warning to `on_event` for each local base image of a build that has a newer image on another node.

        A deploy would choose the newer image. `build` calls this method automatically. Errors are ignored.
        """
        with suppress(OrchError, TimeoutError):
            async with asyncio.timeout(_BASES_WAIT_S):
                for name, image_id in result.local_bases.items():
                    newest = await current_image(self._connection, name)
                    if newest and newest.id != image_id:
                        node = newest.node_hostname
                        scope = ImageScope(await self._connection.team())
                        run = "ask an admin to run" if scope.refusal(name) else "run"
                        command = shlex.join(["orch", "push", "--to-cluster", "--node", node, name])
                        advice = f"to build on that one, first {run}: {command}"
                        text = f"this build on {result.node} has used an older {name} than {node} has; {advice}"
                        await report(on_event, BuildEvent(BuildEventKind.WARNING, 0, text))

    async def _build(self, build: Build, source: BuildSource | None, node: str, on_event: OnEvent) -> BuildResult:
        socket = "" if node else self._connection.local_socket
        if socket and build.cache_to and not build.push:
            build = await without_unwritable_caches(self._connection, build, on_event)
        # A team member pushes with their own registry login.
        is_teams_push = build.writes_to_registry and bool(await self._connection.team())
        async with nullcontext(source) if source else local_source(build, with_logins=is_teams_push) as opened:
            if build.writes_to_registry:
                return await build_and_push(self._connection, build, opened, node, on_event)
            with local_transport(socket) if socket else nullcontext() as local:
                transport = local or partial(run_through_manager, self._connection, node)
                return await run_to_end(build, opened, transport, JoinedProgress(on_event))


def _located(image: calls.ImageSummary, response: NodeResponse) -> calls.ImageSummary:
    """Sets the image's node ID and host name from the manager's response, and returns the image.

    The values that the node itself reports are not trusted, because a node could claim to be another node.
    """
    image.node_id, image.node_hostname = response.node_id, response.node_hostname
    return image


def _ignore(_progress: object) -> None:
    pass
