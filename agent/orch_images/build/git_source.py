"""ADD of a git repository: fetched by the node's own `git`, without history.

Source: docker's Dockerfile reference, ADD, "Adding files from a Git repository": `URL[#REF[:FOLDER]]`.
"""

import os
import re
import secrets
import shutil
from pathlib import Path

from orch_images.build_errors import BuildError
from orch_model.build.git_checkout import GitError, GitSource, check_out, parse

_GIT = re.compile(r"(?:git@[^:/]+:|ssh://|git://).+|https?://[^?#]+\.git(?:#.*)?\Z")
#: Nothing of the node's own settings, no question, no program that a repository names, no file of this host.
_SETTINGS = {
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_TERMINAL_PROMPT": "0",
    # ssh ignores HOME, so it would find root's settings and keys.
    "GIT_SSH_COMMAND": f"ssh -F {os.devnull} -o IdentityFile=none "
    f"-o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={os.devnull} -o BatchMode=yes",
}


def is_git(word: str) -> bool:
    """Whether a source of ADD is a git repository."""
    return bool(_GIT.match(word))


def read(word: str) -> GitSource:
    """The parts of a source.

    Raises:
        BuildError: the reference or the folder cannot be one.
    """
    try:
        return parse(word)
    except GitError as error:
        raise BuildError(f"ADD {word}: {error}") from error


def fetch(source: GitSource, scratch: Path, *, keep_git: bool, agent: Path | None = None) -> Path:
    """Fetch a repository's files into a new folder below `scratch`; with `keep_git` also `.git`.

    `agent` is the socket of an ssh agent, for repositories behind ssh.

    Raises:
        BuildError: there is no `git` on this node, or it fails.
    """
    if shutil.which("git") is None:
        raise BuildError(f"ADD {source.url}: this node has no git; install it there, or clone into the build's folder")
    target = scratch / secrets.token_hex(8)
    target.mkdir()
    environment = {"PATH": os.environ.get("PATH", os.defpath), "HOME": str(scratch), **_SETTINGS}
    environment |= {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
    if agent is not None:
        environment["SSH_AUTH_SOCK"] = str(agent)

    try:
        check_out(source, target, environment, keep_git=keep_git)
    except GitError as error:
        raise BuildError(f"ADD {source.url}: {error}") from error
    return target
