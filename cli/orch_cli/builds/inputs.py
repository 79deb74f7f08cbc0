"""Prepares a build's inputs on the client: checks out Git contexts, and loads SSH key files into agents."""

from __future__ import annotations

import copy
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from orch_cli.builds.listing import IGNORE_FILE
from orch_cli.builds.ssh import read_agents
from orch_cli.errors import CliError
from orch_model.builds import git_checkout
from orch_model.builds.spec import Build, is_remote

_PASSPHRASE_TIMEOUT_S = 120


@contextmanager
def local_inputs(build: Build) -> Iterator[Build]:
    """Yields a copy of the build that names only local directories and agent sockets. Removes them afterwards.

    Raises:
        CliError: a repository cannot be fetched, or a key cannot be loaded.
    """
    with ExitStack() as cleanup:
        local = copy.copy(build)
        paths = read_agents([f"{name}={path}" if path else name for name, path in build.agents.items()])
        local.agents = {
            name: _start_agent(path, cleanup) if os.path.isfile(path) else path for name, path in paths.items()
        }
        environment = dict(os.environ)
        if "default" in local.agents:
            environment["SSH_AUTH_SOCK"] = local.agents["default"]
        arguments = build.options.get("build_args")
        keep_git = isinstance(arguments, dict) and arguments.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR") in ("1", "true")

        def fetch(url: str, *files: str) -> str:
            return _fetch(url, _temporary_directory(cleanup), environment, files, keep_git=keep_git)

        if is_remote(build.context):
            dockerfile = build.dockerfile or "Dockerfile"
            in_repository = () if build.inline or os.path.isabs(dockerfile) else (dockerfile,)
            local.context = fetch(build.context, *in_repository)
            local.dockerfile = os.path.join(local.context, dockerfile)
        local.named = {name: fetch(value) if is_remote(value) else value for name, value in build.named.items()}
        yield local


def _temporary_directory(cleanup: ExitStack) -> Path:
    return Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="orch-build-"))).resolve()


def _fetch(url: str, target: Path, environment: dict[str, str], files: tuple[str, ...], *, keep_git: bool) -> str:
    """Checks out a context that must contain ``files``, and returns its directory."""
    what = f"cannot build from {git_checkout.without_credentials(url)}"
    try:
        source = git_checkout.parse(f"https://{url}" if url.startswith("github.com/") else url)
        git_checkout.check_out(source, target, environment, keep_git=keep_git)
    except git_checkout.GitError as error:
        raise CliError(what, str(error)) from error
    except FileNotFoundError as error:
        raise CliError(what, "git is not installed on this host", "install git") from error
    directory = target / source.directory
    ignore_files = filter(Path.exists, (directory / f"{name}{IGNORE_FILE}" for name in ("", "Dockerfile", *files)))
    for path in (directory, *(directory / name for name in files), *ignore_files):
        # A symbolic link in the repository must not expose the client's files.
        if not path.exists() or not path.resolve().is_relative_to(target):
            why = f"{path.relative_to(target)} is not in the repository"
            raise CliError(what, why, "check the directory in URL#REF:DIRECTORY and the name of the Dockerfile")
    return str(directory.resolve())


def _start_agent(key: str, cleanup: ExitStack) -> str:
    """Starts an SSH agent that holds one key, and returns its socket."""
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
        subprocess.run(
            ["ssh-add", "-"],
            input=Path(key).read_bytes(),
            env=environment,
            capture_output=True,
            check=True,
            timeout=_PASSPHRASE_TIMEOUT_S,
        )
    except subprocess.CalledProcessError as error:
        raise CliError(what, error.stderr.decode("utf-8", "replace").strip(), hint) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CliError(what, str(error), hint) from error
    return socket
