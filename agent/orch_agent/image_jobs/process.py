"""The fork server that runs image jobs outside the daemon: pull, push, load, save, import, commit and build.

The server is single-threaded, imports everything once and forks for each job. A fork takes a few milliseconds, whereas
a new interpreter takes hundreds. Standard input is a socket over which `ImageWorkers` passes one connection per job:

- A build's connection leads to the client or a relay, and uses the protocol in `orch_model.builds.session`.
- Any other job's connection leads to the daemon, and carries the `messages` of `orch_support.helper_protocol`.

If the peer closes the connection, the worker cleans up its partial results and exits. Each worker enters a `sandbox`
before it handles a user's data.
"""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

from orch_agent.charging import MEMORY_BYTES_MAX, limit_memory
from orch_agent.host.routes import is_ipv6_only
from orch_agent.image_jobs import messages, sandbox
from orch_builder import build_session
from orch_builder.callbacks.client import report_refusal
from orch_builder.callbacks.messages import ImageEvent
from orch_builder.containers.network import RoutedBuildNetwork
from orch_builder.dockerfile.changes import apply_changes
from orch_builder.errors import BuildError, PartialContext
from orch_builder.inputs.secret_files import private_directory
from orch_images.commit import commit, overridden
from orch_images.errors import ImageError, ImageNotFound, InvalidReference, NotPermitted
from orch_images.export import ArchiveWriter
from orch_images.manifests import Descriptor
from orch_images.model import ImageInfo, read_config
from orch_images.registry.errors import NotInRegistry
from orch_images.registry.meter import Transfer
from orch_images.registry.pull import name_to_pull, pull
from orch_images.registry.push import push
from orch_images.store import ImageStore
from orch_kernel.private_root import outside
from orch_model.builds import session as protocol
from orch_model.builds.session import BuildSession, SessionBroken
from orch_proto import defaults
from orch_support.helper_protocol import ERROR_CHARACTERS_MAX, AgentChannel, FailureKind, HelperError, decode, serve

#: New builds are rejected while this many jobs are running.
MAX_JOBS = defaults.IMAGE_JOBS
#: How long a cancelled job may spend cleaning up.
CLEANUP_TIMEOUT_S = 5.0
_LINGER_S = 1.0
#: How long a client may stay silent while a build waits for its files.
UPLOAD_TIMEOUT_S = 300.0
SETTINGS_BYTES_MAX = 128 * 1024


def _on_sigterm(_number: int, _frame: FrameType | None) -> None:
    """Handles SIGTERM by raising SystemExit, so that cleanup code runs."""
    # A second signal must not interrupt the cleanup.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(128 + signal.SIGTERM)


def terminate() -> None:
    """Terminates this process from any thread: with SIGTERM first, and forcibly after `CLEANUP_TIMEOUT_S`."""
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(CLEANUP_TIMEOUT_S)
    os._exit(128 + signal.SIGKILL)


def _is_refusal(error: BaseException | None) -> bool:
    """Returns whether an error, or any error in its chain of causes, is a permission error (`NotPermitted`).

    The causes matter because the builder wraps an error to add the line of the Dockerfile.
    """
    if error is None:
        return False
    return isinstance(error, NotPermitted) or _is_refusal(error.__cause__)


def _message(error: Exception) -> str:
    if isinstance(error, MemoryError):
        return f"the image job needs more than {MEMORY_BYTES_MAX >> 30} GiB of memory; give it less input"
    return str(error)[:ERROR_CHARACTERS_MAX]


def _status_code(error: Exception) -> FailureKind:
    match error:
        case _ if _is_refusal(error):
            return "PERMISSION_DENIED"
        case ImageNotFound() | NotInRegistry():
            return "NOT_FOUND"
        case InvalidReference():
            return "INVALID_ARGUMENT"
        case _:
            return "FAILED_PRECONDITION"


# ---- jobs other than builds ------------------------------------------------------------------------


def serve_job(connection: socket.socket, daemon_dirs: Collection[str] = ()) -> None:
    """Reads one image job from the daemon's connection, runs it in a sandbox, and reports its progress and result."""

    def work(job: messages.ImageJob, agent: AgentChannel) -> messages.JobResult:
        root = Path(job.root).resolve()
        try:
            sandbox.enter(daemon_dirs, root)
            threading.Thread(target=_terminate_on_disconnect, args=(connection,), name="caller", daemon=True).start()
            store = ImageStore(root, scope=job.scope)
            store.on_event = lambda action, subject, details: agent.send(ImageEvent(action, subject, dict(details)))
            return messages.JobResult([(image.id, image.references) for image in _execute(store, job, agent)])
        except (ImageError, BuildError, OSError, MemoryError) as error:
            raise HelperError(_status_code(error), _message(error)) from error

    serve(AgentChannel(connection), messages.ImageJob, work)


def _terminate_on_disconnect(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.recv(1)
    terminate()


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
        return _save(store, work, Path(job.archive))
    with outside(lambda: Path(job.archive).open("rb")) as archive:
        return _add(store, work, archive)


def _save(store: ImageStore, work: messages.Save, path: Path) -> list[ImageInfo]:
    with outside(lambda: path.open("wb")) as archive:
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


def build(
    connection: socket.socket,
    environment: build_session.BuildEnvironment,
    *,
    is_overloaded: bool = False,
    confine: Callable[[Path, Path], None] = lambda _images, _secrets: None,
) -> None:
    """Runs an image build for the connected client, and reports any failure to the client.

    If `is_overloaded`, the build is refused instead. `confine` is called first to sandbox the process, with the two
    directories that the build writes to: the image store and a directory for secrets.
    """
    session = BuildSession(connection)
    session.set_timeout(UPLOAD_TIMEOUT_S)
    try:
        if is_overloaded:
            reason = f"the node is already running {MAX_JOBS} image jobs; try again when some have finished"
            session.send_json(protocol.FAILURE, {"code": "RESOURCE_EXHAUSTED", "message": reason})
        else:
            # The runtime's directory is on the node's tmpfs.
            with private_directory(environment.runtime_socket.parent.resolve()) as secrets_dir:
                confine(environment.images, secrets_dir)
                build_session.serve(session, environment, secrets_dir, terminate)
    except SessionBroken:
        return
    except (ImageError, BuildError, OSError, MemoryError) as error:
        if environment.local_uid and _is_refusal(error):
            report_refusal(environment.callback_socket, environment.local_uid)
        failure = {"code": _status_code(error), "message": _message(error)}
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


# ---- fork server -----------------------------------------------------------------------------------


class _Children:
    def __init__(self) -> None:
        self.pids: set[int] = set()

    def reap(self, _number: int, _frame: FrameType | None) -> None:
        """Reaps the workers that have exited."""
        with contextlib.suppress(ChildProcessError):
            while (pid := os.waitpid(-1, os.WNOHANG)[0]) != 0:
                self.pids.discard(pid)


def main() -> None:
    """Runs the fork server: forks a worker for each image job, until the daemon closes the control socket."""
    control = socket.socket(fileno=os.dup(0))
    with Path(os.devnull).open("rb") as null:
        os.dup2(null.fileno(), 0)
    children = _Children()
    signal.signal(signal.SIGCHLD, children.reap)
    gc.freeze()  # stops the workers' garbage collectors from dirtying shared pages
    while True:
        settings, descriptors, _, _ = socket.recv_fds(control, SETTINGS_BYTES_MAX, 1)
        if not settings:
            return
        for descriptor in descriptors:
            is_overloaded = len(children.pids) >= MAX_JOBS
            pid = os.fork()
            if pid == 0:
                control.close()
                _child(settings, socket.socket(fileno=descriptor), is_overloaded=is_overloaded)
            children.pids.add(pid)
            os.close(descriptor)


def _child(encoded_settings: bytes, connection: socket.socket, *, is_overloaded: bool) -> NoReturn:
    status = 1
    daemon_dirs = sys.argv[1:]
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, _on_sigterm)
        limit_memory()
        settings = decode(encoded_settings, messages.BuildSettings | None)
        if settings is not None:
            environment = _environment(settings)
            build(connection, environment, is_overloaded=is_overloaded, confine=partial(sandbox.enter, daemon_dirs))
        else:
            serve_job(connection, daemon_dirs)
        status = 0
    except SystemExit:
        status = 128 + signal.SIGTERM
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stderr.flush()
        # Skip the exit handlers inherited from the parent.
        os._exit(status)


if __name__ == "__main__":
    main()
