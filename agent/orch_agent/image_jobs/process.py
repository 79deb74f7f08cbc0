"""The helper process that runs one image job: a pull, push, load, save, import, commit or build.

When the agent stops it, or the client of a build disconnects, it cleans up its partial results and exits. It enters a
`sandbox` before it handles a user's data.
"""

import contextlib
import io
import json
import os
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path
from types import FrameType

from orch_agent.host.routes import is_ipv6_only
from orch_agent.image_jobs import messages, sandbox
from orch_agent.image_jobs.failures import is_refusal, status_code
from orch_builder import build_session
from orch_builder.callbacks.client import report_refusal
from orch_builder.callbacks.messages import ImageEvent
from orch_builder.containers.network import RoutedBuildNetwork
from orch_builder.dockerfile.changes import apply_changes
from orch_builder.errors import BuildError, PartialContext
from orch_builder.inputs.secret_files import private_directory
from orch_images.commit import commit, overridden
from orch_images.errors import ImageError
from orch_images.export import ArchiveWriter
from orch_images.manifests import Descriptor
from orch_images.model import ImageInfo, read_config
from orch_images.registry.meter import Transfer
from orch_images.registry.pull import name_to_pull, pull
from orch_images.registry.push import push
from orch_images.store import ImageStore
from orch_kernel.private_root import outside
from orch_model.builds import session as protocol
from orch_model.builds.session import BuildSession, SessionBroken
from orch_support.helper_protocol import ERROR_CHARACTERS_MAX, STOP_GRACE_S, AgentChannel, Done, HelperError, serve

_LINGER_S = 1.0
#: How long a client may stay silent while a build waits for its files.
UPLOAD_TIMEOUT_S = 300.0


def _on_interrupt(_number: int, _frame: FrameType | None) -> None:
    """Handles SIGINT by raising SystemExit, so that cleanup code runs."""
    # A second signal must not interrupt the cleanup.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.exit(128 + signal.SIGINT)


def terminate() -> None:
    """Terminates this process from any thread: with SIGINT first, and forcibly after `STOP_GRACE_S`."""
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(STOP_GRACE_S)
    os._exit(128 + signal.SIGKILL)


# ---- jobs other than builds ------------------------------------------------------------------------


def _run_job(job: messages.ImageJob, agent: AgentChannel) -> messages.JobResult:
    root = Path(job.root).resolve()
    try:
        sandbox.enter(job.daemon_dirs, root)
        store = ImageStore(root, scope=job.scope)
        store.on_event = lambda action, subject, details: agent.send(ImageEvent(action, subject, dict(details)))
        return messages.JobResult([(image.id, image.references) for image in _execute(store, job, agent)])
    except (ImageError, BuildError, OSError) as error:
        raise HelperError(status_code(error), str(error)) from error


def _execute(store: ImageStore, job: messages.ImageJob, agent: AgentChannel) -> list[ImageInfo]:
    def progress(text: str) -> None:
        agent.send(messages.ProgressText(text))

    def on_transfer(transfer: Transfer) -> None:
        agent.send(messages.Transferred(transfer))

    def on_pushed(manifest: Descriptor) -> None:
        agent.send(messages.Pushed(manifest.digest, manifest.size_bytes, manifest.media_type))

    work = job.work
    if isinstance(work, messages.Pull):
        name = name_to_pull(store, work.reference, work.login)
        return [pull(store, name, progress, platform=work.platform, on_transfer=on_transfer, login=work.login)]
    if isinstance(work, messages.Push):
        return [push(store, work.reference, progress, on_transfer=on_transfer, on_pushed=on_pushed, login=work.login)]
    if isinstance(work, messages.Save):
        return _save(store, work)
    with outside(lambda: Path(job.archive).open("rb")) as archive:
        return _add(store, work, archive)


def _save(store: ImageStore, work: messages.Save) -> list[ImageInfo]:
    with open(1, "wb") as archive:
        writer = ArchiveWriter(store, archive.write, leave_out=work.leave_out, with_origins=work.with_origins)
        saved = list(writer.save(work.references))
    if not work.with_origins:  # A fetch by another node is not a user's save, so it produces no event.
        for image in saved:
            store.announce("save", image)
    return saved


def _add(
    store: ImageStore,
    work: messages.Load | messages.Accept | messages.Import | messages.Commit,
    archive: io.BufferedReader,
) -> list[ImageInfo]:
    match work:
        case messages.Load():
            return list(store.load(archive))
        case messages.Accept():
            return [store.accept(archive, work.image_id, work.reference, work.tagged_at_unix_ms)]
        case messages.Import():
            configure = partial(apply_changes, lines=work.changes)
            return [store.import_rootfs(archive, work.reference, configure=configure, platform=work.platform)]
        case messages.Commit():
            parent = store.resolve(work.parent)
            config = parent.config
            for document in work.configs:
                config = overridden(config, read_config(json.dumps(document).encode()).config)
            config = apply_changes(config, work.changes)
            return [commit(store, parent, archive, work.reference, config=config, message=work.message)]


# ---- builds ----------------------------------------------------------------------------------------


def _build(settings: messages.BuildSettings) -> None:
    """Runs an image build for the connected client, and reports any failure to the client."""
    environment = _environment(settings)
    connection = socket.socket(fileno=settings.connection)
    session = BuildSession(connection)
    session.set_timeout(UPLOAD_TIMEOUT_S)
    try:
        # The runtime's directory is on the node's tmpfs.
        with private_directory(environment.runtime_socket.parent.resolve()) as secrets_dir:
            sandbox.enter(settings.daemon_dirs, environment.images, secrets_dir)
            build_session.serve(session, environment, secrets_dir, terminate)
    except SessionBroken:
        return
    except (ImageError, BuildError, OSError) as error:
        if environment.local_uid and is_refusal(error):
            report_refusal(environment.callback_socket, environment.local_uid)
        failure = {"code": status_code(error), "message": str(error)[:ERROR_CHARACTERS_MAX]}
        with contextlib.suppress(SessionBroken):
            session.send_json(protocol.FAILURE, {**failure, "needs_whole_context": isinstance(error, PartialContext)})
        _discard_input(connection)


def _environment(settings: messages.BuildSettings) -> build_session.BuildEnvironment:
    return build_session.BuildEnvironment(
        Path(settings.images).resolve(),
        Path(settings.runtime_socket),
        allows_privileged=settings.allows_privileged,
        callback_socket=Path(settings.callback_socket),
        allows_host_network=settings.allows_host_network,
        network=RoutedBuildNetwork(
            settings.network_socket,
            settings.host_gateway,
            settings.overlay_port,
            is_confined=bool(settings.scope.team),
            has_ipv6=is_ipv6_only(),
        ),
        scope=settings.scope,
        local_uid=settings.local_uid,
        quota_group=settings.quota_group,
        pushes=settings.pushes,
        node_name=settings.node_name,
    )


def _discard_input(connection: socket.socket) -> None:
    """Briefly reads and discards what a client is still uploading, after its build has failed.

    Closing the socket with unread data would reset the connection, and the client might miss the error message.
    """
    deadline_s = time.monotonic() + _LINGER_S
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_WR)
        connection.settimeout(_LINGER_S)
        while time.monotonic() < deadline_s and connection.recv(65536):
            pass


def _work(request: messages.ImageJob | messages.BuildSettings, agent: AgentChannel) -> messages.JobResult | Done:
    if isinstance(request, messages.ImageJob):
        return _run_job(request, agent)
    _build(request)
    return Done()


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    signal.signal(signal.SIGINT, _on_interrupt)
    serve(agent, messages.ImageJob | messages.BuildSettings, _work)
