"""Serves one build client: receives its request and files, runs the build and reports the result.

This is the node's side of the protocol defined in `orch_model.builds.session`.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from orch_builder.builder import Builder
from orch_builder.callbacks.client import cluster_base, cluster_login, report_event
from orch_builder.containers.runner import BuildNetwork, RunSettings
from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_builder.errors import BuildError
from orch_builder.inputs import archives, git_source
from orch_builder.inputs.client_credentials import ClientCredentials
from orch_builder.inputs.contexts import BuildContext, BuildContextStore, context_key
from orch_builder.inputs.request import BuildRequest, ContextListing, read_request
from orch_builder.inputs.ssh_agents import DEFAULT_AGENT, SshAgents
from orch_builder.steps.publisher import Publisher
from orch_images.errors import NotPermitted
from orch_images.registry.credentials import Login
from orch_images.registry.pull import name_to_pull, pull
from orch_images.store import ImageStore
from orch_model.access.image_scope import UNLIMITED, ImageScope
from orch_model.access.ulimits import excessive_ulimit
from orch_model.builds import session as protocol
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.git_checkout import GitSource, keeps_git_directory, without_credentials
from orch_model.builds.session import BuildSession, SessionBroken
from orch_model.images.registries import registry_of


@dataclass(frozen=True, slots=True)
class BuildEnvironment:
    """What the node provides to a build, such as its image store and runtime, and what the build may do."""

    #: The image store's directory.
    images: Path
    runtime_socket: Path
    #: Whether the node lets this build run privileged steps (`RUN --security=insecure`).
    allows_privileged: bool = False
    #: The socket on which the agent's `BuildCallbacks` server listens, or None outside a cluster.
    callback_socket: Path | None = None
    allows_host_network: bool = False
    network: BuildNetwork | None = None
    #: The caller's team, if any, and the image names that the caller may assign. A team gets separate caches and no
    #: privileges.
    scope: ImageScope = UNLIMITED
    #: The client's user ID if it connected to the node's own socket, for the audit log. Empty if a manager relayed the
    #: build, because the manager audits those builds.
    local_uid: str = ""
    #: The runtime's quota group in which the RUN steps run, or "" if no quota applies to the caller.
    quota_group: str = ""
    #: The image names that this build may push to. They come from the call that a manager relayed, so the audit log has
    #: recorded them.
    pushes: tuple[str, ...] = ()
    node_name: str = "this node"


def serve(session: BuildSession, environment: BuildEnvironment, secrets_dir: Path, cancel: Callable[[], None]) -> None:
    """Receives a client's build request and files, runs the build, and sends back progress and the result.

    `secrets_dir` is a directory on a tmpfs for the build's secrets. `cancel` is called if the client disconnects before
    the build has finished.

    Raises:
        BuildError, ImageError: the build failed.
        SessionBroken: the client disconnected or violated the protocol.
    """
    request = read_request(session.expect(protocol.REQUEST))
    store = ImageStore(environment.images, sweep=False, scope=environment.scope)
    store.on_event = partial(report_event, environment.callback_socket)
    contexts = BuildContextStore.for_store(environment.images)
    client = _Client(session)
    credentials = ClientCredentials(request, client.send_json)
    agents = SshAgents(credentials.has_agent, client.send)
    with contextlib.ExitStack() as exit_stack:
        if environment.network:
            exit_stack.callback(environment.network.close)
        build_contexts: dict[str, BuildContext] = {}
        listings = dict(request.folders)
        urls = dict(request.urls)
        if request.archive or request.classic:
            urls[""] = request.url
        else:
            listings = {"": request.context, **listings}
        directories = {name: exit_stack.enter_context(contexts.opened("")).directory for name in urls}
        if "" in urls:
            session.send_json(protocol.NEED, ["", []])
            archives.save_upload(_file_content(session), directories[""])
        for name, listing in listings.items():
            build_contexts[name] = _receive(session, name, _scoped(listing, environment.scope), contexts, exit_stack)
        session.set_timeout(None)  # After its upload, the client may be silent until the build ends.
        finished = threading.Event()
        watcher = threading.Thread(
            target=_watch_client, args=(session, credentials, agents, finished, cancel), name="client", daemon=True
        )
        watcher.start()
        dockerfile = request.dockerfile
        check_out = partial(_check_out, request, agents, secrets_dir)
        for name, url in urls.items():
            run = _run_settings(request, environment)
            build_contexts[name], is_one_file = archives.open_context(directories[name], url, run, check_out)
            if name and is_one_file:
                raise BuildError(f"{without_credentials(url)} is not an archive or a repository; fetch it with ADD")
            if not name and not dockerfile:
                dockerfile = archives.take_dockerfile(build_contexts[name], "" if is_one_file else request.file)
        inputs = _ClientInputs(dockerfile, build_contexts, credentials, agents, secrets_dir)
        result = _build(client, request, environment, store, inputs)
        finished.set()
        client.send_json(protocol.RESULT, result)
    # Clean up after sending the result, so that the client does not have to wait.
    store.collect_garbage()
    contexts.prune()


def _check_out(request: BuildRequest, agents: SshAgents, sockets: Path, source: GitSource, directory: Path) -> Path:
    """Checks out a Git repository that serves as a build context, and returns the checkout's path.

    Git authenticates with the client's default SSH agent, if the client forwards one.
    """
    with contextlib.ExitStack() as exit_stack:
        agent = None
        if agents.has(DEFAULT_AGENT):
            agent = exit_stack.enter_context(agents.listening(DEFAULT_AGENT, sockets, uid=0, gid=0, mode=0o600))
        return git_source.fetch(source, directory, keep_git=keeps_git_directory(request.build_args), agent=agent)


def _scoped(listing: ContextListing, scope: ImageScope) -> ContextListing:
    """Returns a context listing whose `client_secret`, part of its cache key, includes the caller's team.

    The client chooses the secret, so without the team's name a team could reach the cached contexts of others.
    """
    if not scope.team or not listing.client_secret:
        return listing
    return ContextListing(f"\0{scope.team}\0{listing.client_secret}", listing.directory, listing.entries)


class _Client:
    """A thread-safe sender of frames to the client."""

    def __init__(self, session: BuildSession) -> None:
        self._session = session
        self._lock = threading.Lock()

    def send(self, kind: bytes, content: bytes) -> None:
        with self._lock:
            self._session.send(kind, content)

    def send_json(self, kind: bytes, value: object) -> None:
        with self._lock:
            self._session.send_json(kind, value)


@dataclass(frozen=True, slots=True)
class _ClientInputs:
    """The Dockerfile, build contexts, credentials and SSH agents that the client provides for a build.

    `build_contexts` is keyed by the context's name, which is "" for the main context.
    """

    dockerfile: str
    build_contexts: Mapping[str, BuildContext]
    credentials: ClientCredentials
    agents: SshAgents
    #: The directory for the client's secrets and for the sockets that forward to its SSH agents.
    secrets_dir: Path


def _build(
    client: _Client,
    request: BuildRequest,
    environment: BuildEnvironment,
    store: ImageStore,
    inputs: _ClientInputs,
) -> dict[str, object]:
    def progress(event: BuildEvent) -> None:
        if request.progress:
            client.send_json(protocol.EVENT, [event.kind.value, event.step, event.text, round(event.elapsed_s, 3)])

    def own_login(name: str) -> Login | None:
        return inputs.credentials.login(registry_of(name))

    def find_login(name: str) -> Login | None:
        return own_login(name) or cluster_login(environment.callback_socket, name)

    def fetch(name: str, platform: str) -> str:
        login = find_login(name)
        name = name_to_pull(store, name, login)
        pull(
            store, name, lambda text: progress(BuildEvent(BuildEventKind.NOTE, 0, text)), login=login, platform=platform
        )
        return name

    publisher = Publisher(store, request, environment.pushes, own_login if environment.scope.team else find_login)
    local_bases: dict[str, str] = {}
    builder = Builder(
        store,
        RuntimeStepRunner(str(environment.runtime_socket), quota_group=environment.quota_group),
        secrets_dir=inputs.secrets_dir,
        fetch_image=fetch,
        find_login=find_login,
        on_local_base=local_bases.__setitem__,
        fetch_base=partial(cluster_base, environment.callback_socket, environment.node_name),
        node_name=environment.node_name,
    )
    image = builder.build(
        inputs.build_contexts[""],
        inputs.dockerfile,
        file=request.file or "Dockerfile",
        tags=request.names,
        build_args=request.build_args,
        labels=request.labels,
        target=request.target or None,
        platform=request.platform,
        run=_run_settings(request, environment),
        named={
            **request.images,
            **{name: directory for name, directory in inputs.build_contexts.items() if name},
        },
        is_partial=request.is_partial,
        secrets=inputs.credentials.secret,
        agents=inputs.agents,
        no_cache=request.no_cache,
        no_cache_stages=request.no_cache_stages,
        cache_from=request.cache_from,
        previous_images=request.previous_images,
        pull=request.pull,
        classic=request.classic,
        publisher=publisher,
        progress=progress,
    )
    return {"id": image.id, "local_bases": local_bases, "node": environment.node_name, **publisher.result}


def _run_settings(request: BuildRequest, environment: BuildEnvironment) -> RunSettings:
    settings = request.run_settings(
        is_privileged_allowed=environment.allows_privileged and not environment.scope.team,
        is_host_network_allowed=environment.allows_host_network and not environment.scope.team,
        network=environment.network,
    )
    if environment.scope.team:
        for name, limits in settings.ulimits.items():
            if excess := excessive_ulimit(name, *limits):
                raise NotPermitted(f"a member of a team may not request {excess}; lower it, or ask an admin")
    return settings


def _receive(
    session: BuildSession,
    name: str,
    listing: ContextListing,
    store: BuildContextStore,
    exit_stack: contextlib.ExitStack,
) -> BuildContext:
    """Updates the node's copy of a build context with the files that it lacks, and returns the context.

    The client's listing is compared with the cached copy, and only new and changed files are requested.
    """
    key = context_key(listing.client_secret, listing.directory) if listing.client_secret else ""
    received = exit_stack.enter_context(store.opened(key))
    needed = received.compare(listing.entries)
    session.send_json(protocol.NEED, [name, needed])
    label = f"the build context {name}" if name else "the build context"
    label += f" {listing.directory or '(none was given)'}"
    return received.receive(needed, lambda _position: _file_content(session), label)


def _file_content(session: BuildSession) -> Iterator[bytes]:
    while True:
        kind, part = session.receive()
        if kind not in (protocol.PART, protocol.LAST):
            raise SessionBroken(f"expected file content from the client, got a {kind!r} frame")
        yield part
        if kind == protocol.LAST:
            return


def _watch_client(
    session: BuildSession,
    credentials: ClientCredentials,
    agents: SshAgents,
    finished: threading.Event,
    cancel: Callable[[], None],
) -> None:
    with contextlib.suppress(SessionBroken):
        while True:
            kind, content = session.receive()
            if kind == protocol.ANSWER:
                credentials.received(content)
            else:
                agents.received(kind, content)
    credentials.close()
    if not finished.is_set():
        cancel()
