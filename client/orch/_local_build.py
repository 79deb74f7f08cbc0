"""Builds an image with this machine's builder, which needs no manager."""

from collections.abc import Callable
from contextlib import suppress

from orch._builds.attempts import JoinedProgress, run_to_end
from orch._builds.local_source import local_source
from orch._builds.transports import local_transport
from orch._client import connect
from orch._connection.connection import check_socket
from orch._connection.contexts import Context
from orch._connection.targets import find_target
from orch_model.builds.events import BuildEvent
from orch_model.builds.spec import Build, BuildResult
from orch_rpc.errors import OrchError


async def build_locally(
    build: Build, host: str | Context = "", *, on_event: Callable[[BuildEvent], object] | None = None
) -> BuildResult | None:
    """Builds an image on this machine. Unlike `Images.build`, it needs no manager, so it also works on a worker.

    Args:
        build: what to build.
        host: the node's address, as in `connect`. The builder's socket is next to the manager's.
        on_event: called with each progress event.

    Returns:
        The result, or None if the caller must use `Images.build` instead: `host` is remote, no builder is listening,
            the build pushes its image, or it exports a cache and this node has a manager. Only `Images.build` can push,
            because the audit log must record the push.

    Raises:
        OrchError: the build failed, with one of the errors of `Images.build`.
    """
    # Exporting a cache needs a manager. On a node without one, build anyway instead of failing.
    if build.push or (build.cache_to and _has_manager(host)):
        return None
    with local_transport(host) as transport:
        if transport is None:
            return None
        async with local_source(build) as source:
            result = await run_to_end(build, source, transport, JoinedProgress(on_event))
    if on_event and result.local_bases and _has_manager(host):
        with suppress(OrchError):
            async with connect(host) as cluster:
                await cluster.images.warn_of_newer_bases(result, on_event)
    return result


def _has_manager(host: str | Context) -> bool:
    """Returns whether `host` is a local socket on which a manager is listening.

    It connects to check, because a manager that was killed leaves its socket file behind.
    """
    target = find_target(host)
    if not isinstance(target, str):
        return False
    try:
        check_socket(target, "the manager", "")
    except OrchError:
        return False
    return True
