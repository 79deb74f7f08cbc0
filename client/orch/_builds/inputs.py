"""Prepares a build's inputs on the client: checks out Git contexts, and loads SSH key files into agents."""

import os
import stat
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from orch._builds.listing import IGNORE_FILE, read_bytes
from orch_model.builds import git_checkout
from orch_model.builds.spec import Build, is_remote
from orch_rpc.errors import Cancelled, InvalidArgument

_PASSPHRASE_TIMEOUT_S = 120
_KEY_BYTES_MAX = 64 * 1024
_STOP_POLL_S = 0.05


@contextmanager
def local_inputs(build: Build, stop: threading.Event | None = None) -> Iterator[Build]:
    """Yields a copy of the build in which contexts are absolute directories and SSH agents are socket paths.

    Git URLs are checked out into temporary directories, and an ``ssh-agent`` is started for each private key file. On
    exit, the checkouts are deleted and those agents are stopped.

    Raises:
        InvalidArgument: a repository cannot be fetched, or a key cannot be loaded.
        Cancelled: `stop` was set.
    """
    run = partial(_run, stop or threading.Event())
    with ExitStack() as cleanup:
        paths = {name: _agent_path(name, path) for name, path in build.agents.items()}
        agents = {
            name: _start_agent(path, cleanup, run) if os.path.isfile(path) else path for name, path in paths.items()
        }
        environment = dict(os.environ)
        if "default" in agents:
            environment["SSH_AUTH_SOCK"] = agents["default"]
        keep_git = git_checkout.keeps_git_directory(build.build_args)
        check_out = partial(git_checkout.check_out, environment=environment, keep_git=keep_git, run=run)

        def directory(context: str, *files: str) -> str:
            if is_remote(context):
                return _fetch(context, _temporary_directory(cleanup), files, check_out)
            return os.path.abspath(context) if context else ""

        dockerfile = build.dockerfile or "Dockerfile"
        if build.inline or os.path.isabs(dockerfile):
            context = directory(build.context)
        else:
            context = directory(build.context, dockerfile)
        named = {**build.named, **{name: directory(value) for name, value in build.directories.items()}}
        yield replace(build, context=context, dockerfile=os.path.join(context, dockerfile), agents=agents, named=named)


def _run(
    stop: threading.Event, command: list[str], *, timeout: float, **options: Any
) -> subprocess.CompletedProcess[bytes]:
    """Runs a command as `subprocess.run` does, but kills it and raises `Cancelled` as soon as `stop` is set."""
    deadline_s = time.monotonic() + timeout
    with subprocess.Popen(command, **options) as process:
        while not stop.is_set() and time.monotonic() < deadline_s:
            with suppress(subprocess.TimeoutExpired):
                output = process.communicate(timeout=_STOP_POLL_S)
                return subprocess.CompletedProcess(command, process.returncode, *output)
        process.kill()
    if stop.is_set():
        raise Cancelled("the build was cancelled")
    raise subprocess.TimeoutExpired(command, timeout)


def _temporary_directory(cleanup: ExitStack) -> Path:
    return Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="orch-build-"))).resolve()


def _fetch(
    url: str, target: Path, files: tuple[str, ...], check_out: Callable[[git_checkout.GitSource, Path], None]
) -> str:
    """Checks out a Git URL into `target`, and returns the directory that is the build context.

    Raises:
        InvalidArgument: the checkout failed, or the directory or one of `files` is missing from the repository.
    """
    what = f"cannot build from {git_checkout.without_credentials(url)}"
    try:
        source = git_checkout.parse(f"https://{url}" if url.startswith("github.com/") else url)
        check_out(source, target)
    except git_checkout.GitError as error:
        raise InvalidArgument(what, str(error)) from error
    except FileNotFoundError as error:
        raise InvalidArgument(what, "git is not installed on this host", "install git") from error
    directory = target / source.directory
    ignore_files = filter(Path.exists, (directory / f"{name}{IGNORE_FILE}" for name in ("", "Dockerfile", *files)))
    for path in (directory, *(directory / name for name in files), *ignore_files):
        # A symlink that points outside the repository must not expose the client's files to the build.
        if not path.exists() or not path.resolve().is_relative_to(target):
            why = f"{path.relative_to(target)} is not in the repository"
            raise InvalidArgument(what, why, "check the directory in URL#REF:DIRECTORY and the name of the Dockerfile")
    return str(directory.resolve())


def _agent_path(name: str, path: str) -> str:
    """Validates an ``--ssh NAME=PATH`` entry of a build, and returns the path of its agent socket or key file.

    An empty path means ``$SSH_AUTH_SOCK``.

    Raises:
        InvalidArgument: the path is neither a socket nor a private key, or the client runs on Windows.
    """
    what = f"--ssh {name}={path}" if path else f"--ssh {name}"
    if sys.platform == "win32":
        raise InvalidArgument(what, "forwarding an agent needs Linux or macOS", "use --secret, or WSL")
    path = path or os.environ.get("SSH_AUTH_SOCK", "")
    if not path:
        raise InvalidArgument(what, "SSH_AUTH_SOCK is not set", 'start an agent: eval "$(ssh-agent)"; ssh-add')
    try:
        is_socket = stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError as error:
        raise InvalidArgument(what, f"{path}: {error.strerror}", "specify an agent socket") from error
    if not is_socket and b"PRIVATE KEY" not in read_bytes(path, _KEY_BYTES_MAX, "specify a private key"):
        raise InvalidArgument(what, f"{path} is neither an agent's socket nor a private key", "check the path")
    return path


def _start_agent(key: str, cleanup: ExitStack, run: git_checkout.Run) -> str:
    """Starts an ``ssh-agent``, loads the private key file `key` into it and returns the path of its socket.

    The agent runs until `cleanup` is closed.
    """
    socket = str(_temporary_directory(cleanup) / "agent")
    what, hint = f"cannot load the SSH key {key}", "load it with ssh-add, and omit the path"
    try:
        agent = cleanup.enter_context(
            subprocess.Popen(["ssh-agent", "-D", "-a", socket], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        )
        cleanup.callback(agent.terminate)
        assert agent.stdout is not None
        agent.stdout.readline()  # The agent prints its address once it is listening.
        environment = {**os.environ, "SSH_AUTH_SOCK": socket}
        with open(key, "rb") as file:
            options = {"stdin": file, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "env": environment}
            run(["ssh-add", "-"], timeout=_PASSPHRASE_TIMEOUT_S, **options).check_returncode()
    except subprocess.CalledProcessError as error:
        raise InvalidArgument(what, error.stderr.decode("utf-8", "replace").strip(), hint) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InvalidArgument(what, str(error), hint) from error
    return socket
