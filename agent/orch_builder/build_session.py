"""The node's side of the build protocol defined in `orch_model.builds.session`."""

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
    """The node resources and policy that a build runs with."""

    #: The image store's directory.
    images: Path
    runtime_socket: Path
    #: Whether this build may have unconfined steps.
    allows_privileged: bool = False
    #: The socket of `BuildCallbacks`.
    callback_socket: Path | None = None
    allows_host_network: bool = False
    network: BuildNetwork | None = None
    #: The caller's scope. A team gets separate caches and no privileges.
    scope: ImageScope = UNLIMITED
    #: The client's user ID on the local socket. Empty for a relayed build, which the manager audits.
    local_uid: str = ""
    #: The runtime's quota group for the steps, if a quota covers the caller's prefix.
    quota_group: str = ""
    #: The names to which this build may push: those in a relayed call, which the audit log has recorded.
    pushes: tuple[str, ...] = ()
    node_name: str = "this node"


def serve(session: BuildSession, environment: BuildEnvironment, secrets_dir: Path, cancel: Callable[[], None]) -> None:
    """Runs the client's build and reports progress and the result. Calls `cancel` if the client disconnects.

    `secrets_dir` is a directory on a tmpfs for the build's secrets.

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
    """Fetches a repository that is a context, with the client's default SSH agent if it has one."""
    with contextlib.ExitStack() as exit_stack:
        agent = None
        if agents.has(DEFAULT_AGENT):
            agent = exit_stack.enter_context(agents.listening(DEFAULT_AGENT, sockets, uid=0, gid=0, mode=0o600))
        return git_source.fetch(source, directory, keep_git=keeps_git_directory(request.build_args), agent=agent)


def _scoped(listing: ContextListing, scope: ImageScope) -> ContextListing:
    """Adds the scope to the client-supplied owner, so that a team cannot access other owners' contexts."""
    if not scope.team or not listing.owner:
        return listing
    return ContextListing(f"\0{scope.team}\0{listing.owner}", listing.directory, listing.entries)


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
    """What the client provides. The main context has the empty name."""

    dockerfile: str
    build_contexts: Mapping[str, BuildContext]
    credentials: ClientCredentials
    agents: SshAgents
    #: Where the client's secrets and the sockets of its agents are kept.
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
    """Requests the missing files of a build context from the client and returns the updated context."""
    key = context_key(listing.owner, listing.directory) if listing.owner else ""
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
