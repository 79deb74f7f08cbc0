"""Fetches git repositories for ADD, as shallow clones with the node's `git`.

Source: Dockerfile reference, ADD, "Adding files from a Git repository": `URL[#REF[:DIRECTORY]]`.
"""

import os
import re
import secrets
import shutil
from pathlib import Path

from orch_builder.errors import BuildError
from orch_model.builds.git_checkout import GitError, GitSource, check_out, parse

_GIT = re.compile(r"(?:git@[^:/]+:|ssh://|git://).+|https?://[^?#]+\.git(?:#.*)?\Z")
#: Isolates git from the node's configuration and disables prompts.
_SETTINGS = {
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_TERMINAL_PROMPT": "0",
    # ssh ignores HOME, so without these options it would use root's configuration and keys.
    "GIT_SSH_COMMAND": f"ssh -F {os.devnull} -o IdentityFile=none "
    f"-o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={os.devnull} -o BatchMode=yes",
}


def is_git(word: str) -> bool:
    """Returns whether a source of ADD is a git repository."""
    return bool(_GIT.match(word))


def read(word: str) -> GitSource:
    """Parses the Git source of an ADD instruction, which has the form `URL[#REF[:DIRECTORY]]`.

    Raises:
        BuildError: the ref or subdirectory is invalid.
    """
    try:
        return parse(word)
    except GitError as error:
        raise BuildError(f"ADD {word}: {error}") from error


def fetch(source: GitSource, scratch: Path, *, keep_git: bool, agent: Path | None = None) -> Path:
    """Checks out a repository into a new directory under `scratch` and returns that directory.

    `keep_git` preserves `.git`. `agent` is the socket of an SSH agent to authenticate with.

    Raises:
        BuildError: git is not installed, or it failed.
    """
    if shutil.which("git") is None:
        raise BuildError(f"ADD {source.url}: this node has no git; install it there, or clone into the build context")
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
