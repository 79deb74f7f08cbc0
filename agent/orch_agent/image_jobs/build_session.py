"""The node's side of the build protocol defined in `orch_model.build.session`."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from orch_agent.image_jobs.build_runner import RuntimeStepRunner
from orch_agent.image_jobs.cluster_login import cluster_login
from orch_images.build.builder import Builder
from orch_images.build.contexts import BuildContextStore, ContextFolder, folder_key
from orch_images.build.events import BuildEvent, EventKind
from orch_images.build.request import ContextListing, Wish
from orch_images.build.runner import BuildNetwork
from orch_images.build.ssh_agents import SshAgents
from orch_images.registry.pull import name_to_pull, pull
from orch_images.store import ImageStore
from orch_model.build import session as protocol
from orch_model.build.session import BuildSession, SessionBroken
from orch_model.image_scope import UNLIMITED, ImageScope


@dataclass(frozen=True, slots=True)
class BuildEnvironment:
    """The node resources and policy that a build runs with."""

    #: The image store's folder.
    images: Path
    runtime_socket: Path
    #: Whether the node's policy allows unconfined steps.
    allows_privileged: bool = False
    #: The socket that serves the cluster's registry credentials.
    logins_socket: Path | None = None
    allows_host_network: bool = False
    network: BuildNetwork | None = None
    #: The caller's scope. A limited user has separate caches, and none of the privileges that the node allows.
    scope: ImageScope = UNLIMITED


def serve(session: BuildSession, place: BuildEnvironment, end: Callable[[], None]) -> None:
    """Runs the client's build and reports progress and the result. Calls `cancel` if the client disconnects.

    Raises:
        BuildError, ImageError: the build failed.
        SessionBroken: the client disconnected or violated the protocol.
    """
    wish = Wish(session.expect(protocol.REQUEST))
    store = ImageStore(place.images, sweep=False, scope=place.scope)
    contexts = BuildContextStore.of(place.images)
    client = _Client(session)
    agents = SshAgents(wish.texts("ssh"), client.send)
    with contextlib.ExitStack() as held:
        if place.network:
            held.callback(place.network.close)
        folders = {
            name: _receive(session, name, _scoped(wish.listing(name), place.scope), contexts, held)
            for name in ("", *wish.table("folders"))
        }
        session.set_timeout(None)
        is_over = threading.Event()
        watching = threading.Thread(target=_watch, args=(session, agents, is_over, end), name="client", daemon=True)
        watching.start()
        image = _build(client, wish, place, store, _Given(folders, agents))
        is_over.set()
        client.send_json(protocol.RESULT, {"id": image})
    # Clean up after sending the result, so that the client does not have to wait.
    store.collect_garbage()
    contexts.prune()


def _scoped(listing: ContextListing, scope: ImageScope) -> ContextListing:
    """Adds the scope to the client-supplied owner, so that a limited user cannot access other users' contexts."""
    return replace(listing, owner=f"\0{scope.prefix}\0{listing.owner}") if scope.prefix and listing.owner else listing


class _Client:
    """A thread-safe sender of frames to the client."""

    def __init__(self, session: BuildSession) -> None:
        self._session = session
        self._speaking = threading.Lock()

    def send(self, kind: bytes, content: bytes) -> None:
        with self._speaking:
            self._session.send(kind, content)

    def send_json(self, kind: bytes, value: object) -> None:
        with self._speaking:
            self._session.send_json(kind, value)


@dataclass(frozen=True, slots=True)
class _Given:
    """The build contexts and SSH agents that the client provides. The main context has the empty name."""

    folders: Mapping[str, ContextFolder]
    agents: SshAgents


def _build(client: _Client, wish: Wish, place: BuildEnvironment, store: ImageStore, given: _Given) -> str:
    def progress(event: BuildEvent) -> None:
        if wish.truth("progress"):
            client.send_json(protocol.EVENT, [event.kind.value, event.step, event.text, round(event.elapsed_s, 3)])

    def fetch(name: str, platform: str) -> str:
        login = cluster_login(place.logins_socket, name)
        name = name_to_pull(store, name, login)
        pull(store, name, lambda text: progress(BuildEvent(EventKind.NOTE, 0, text)), login=login, platform=platform)
        return name

    # The runtime's folder is on the node's tmpfs.
    builder = Builder(
        store,
        RuntimeStepRunner(str(place.runtime_socket)),
        secrets_folder=place.runtime_socket.parent,
        fetch_image=fetch,
    )
    image = builder.build(
        given.folders[""],
        wish.text("dockerfile"),
        file=wish.text("file") or "Dockerfile",
        tags=wish.texts("names"),
        build_args=wish.pairs("build_args"),
        labels=wish.pairs("labels"),
        target=wish.text("target") or None,
        platform=wish.text("platform"),
        run=wish.run_settings(
            is_privileged_allowed=place.allows_privileged and not place.scope.prefix,
            is_host_network_allowed=place.allows_host_network and not place.scope.prefix,
            network=place.network,
        ),
        named={**wish.pairs("images"), **{name: folder for name, folder in given.folders.items() if name}},
        secrets=wish.secrets(),
        agents=given.agents,
        no_cache=wish.truth("no_cache"),
        no_cache_stages=wish.texts("no_cache_stages"),
        cache_from=wish.texts("cache_from"),
        pull=wish.truth("pull"),
        progress=progress,
    )
    return image.id


def _receive(
    session: BuildSession, name: str, listing: ContextListing, store: BuildContextStore, held: contextlib.ExitStack
) -> ContextFolder:
    """Requests the missing files of a build context from the client and returns the updated context."""
    received = held.enter_context(store.opened(folder_key(listing.owner, listing.folder) if listing.owner else ""))
    needed = received.compare(listing.entries)
    session.send_json(protocol.NEED, [name, needed])

    def content(_position: int) -> Iterator[bytes]:
        while True:
            kind, part = session.receive()
            if kind not in (protocol.PART, protocol.LAST):
                raise SessionBroken(f"expected file content from the client, got a {kind!r} frame")
            yield part
            if kind == protocol.LAST:
                return

    described = f"the build context {name}" if name else "the build context"
    return received.receive(needed, content, f"{described} {listing.folder or '(none was given)'}")


def _watch(session: BuildSession, agents: SshAgents, is_over: threading.Event, end: Callable[[], None]) -> None:
    with contextlib.suppress(SessionBroken):
        while True:
            agents.received(*session.receive())
    if not is_over.is_set():
        end()
