"""Checks out a Git repository without its history, given as `URL[#REF[:DIR]]`.

The client uses this for build contexts, and a node uses it for ADD.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_S = 600.0
_COMMIT = re.compile(r"[0-9a-f]{40}(?:[0-9a-f]{24})?\Z")
_REF = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/+-]{0,250}\Z")
#: Environment variables for git. The list of protocols keeps submodules from reading local files or running programs.
_SETTINGS = {"GIT_ALLOW_PROTOCOL": "http:https:git:ssh", "LC_ALL": "C"}
#: Variables to remove from git's environment. They are set inside Git hooks, where they would redirect the checkout to
#: the caller's repository.
_REPOSITORY_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY", "GIT_COMMON_DIR")

type Run = Callable[..., subprocess.CompletedProcess[bytes]]


class GitError(Exception):
    """A repository cannot be checked out. The message says why and what to do."""


class _ShallowUnsupportedError(GitError):
    """The server cannot send a commit without its history."""


@dataclass(frozen=True, slots=True)
class GitSource:
    """A repository, a branch, tag or commit (empty for the default branch), and a subdirectory."""

    url: str
    ref: str
    directory: str


def keeps_git_directory(build_args: Mapping[str, str]) -> bool:
    """Returns whether the build arguments ask to keep ``.git`` in a build context that is a Git repository."""
    return build_args.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR") in ("1", "true")


def without_credentials(url: str) -> str:
    """Returns the URL without a user name, password or token, for messages."""
    return re.sub(r"^(https?://)[^/]*@", r"\1", url)


def parse(text: str) -> GitSource:
    """Parses `URL[#REF[:DIR]]` into a repository URL, a Git ref and a subdirectory.

    Raises:
        GitError: the reference or the directory is invalid.
    """
    url, _, fragment = text.partition("#")
    ref, _, directory = fragment.partition(":")
    if ref and not _REF.match(ref):
        raise GitError(f"{ref!r} is not a valid branch, tag or commit; write URL#REF:DIR")
    if ".." in directory.split("/"):
        raise GitError(f"the directory {directory!r} is outside the repository")
    return GitSource(url, ref, directory.strip("/"))


def check_out(
    source: GitSource, target: Path, environment: Mapping[str, str], *, keep_git: bool, run: Run = subprocess.run
) -> None:
    """Checks out a repository and its submodules into the empty directory `target`; `keep_git` keeps `.git`.

    `run` replaces `subprocess.run`, for a caller that must be able to interrupt git.

    Raises:
        GitError: git fails or times out.
        FileNotFoundError: git is not installed.
    """
    environment = {name: value for name, value in environment.items() if name not in _REPOSITORY_VARIABLES} | _SETTINGS

    def git(*arguments: str) -> str:
        # No shell is involved, and no user input can be mistaken for an option.
        command = [
            "git",
            "-C",
            str(target),
            "-c",
            f"core.hooksPath={os.devnull}",
            *_credential_options(source.url),
            *arguments,
        ]
        try:
            result = run(
                command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, timeout=TIMEOUT_S, umask=0o022
            )
        except subprocess.TimeoutExpired:
            raise GitError(f"git took more than {TIMEOUT_S:g} s; clone it yourself") from None
        if result.returncode != 0:
            raise _error_from_git_output(result.stderr)
        return result.stdout.decode("utf-8", "replace").strip()

    git("init", "--quiet", "--initial-branch=main")
    git("remote", "add", "--", "origin", without_credentials(source.url))
    git("checkout", "--quiet", "--force", "--detach", _fetch_ref(git, source.ref))
    if (target / ".gitmodules").is_file():
        git("submodule", "--quiet", "update", "--init", "--recursive", "--depth=1")
    if not keep_git:
        for path in list(target.rglob(".git")):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


def _error_from_git_output(stderr: bytes) -> GitError:
    """Returns the error for a failed git command, based on its standard error.

    git distinguishes its failures only in the text of its messages, which LC_ALL keeps in English.
    """
    lines = stderr.decode("utf-8", "replace").strip().splitlines()
    reasons = [line for line in lines if line.startswith(("fatal:", "error:"))] or lines[-1:]
    why = reasons[0][:500] if reasons else ""
    kind = _ShallowUnsupportedError if "shallow" in why else GitError
    return kind(f"git says: {why}; check the address, and the branch, tag or commit")


def _credential_options(url: str) -> list[str]:
    """Returns the git options that supply the credentials in a URL, or an empty list if the URL has none.

    Passing credentials as options keeps them out of `.git`, from where they could end up in an image.
    """
    server = "/".join(url.split("/")[:3]) + "/"
    if server == without_credentials(server):
        return []
    return ["-c", f"url.{server.replace('=', '%3D')}.insteadOf={without_credentials(server)}"]


def _fetch_ref(git: Callable[..., str], ref: str) -> str:
    """Fetches a branch, tag or commit, shallowly if the server supports that. Returns the name to check out."""
    refspec = ref or "HEAD"
    try:
        git("fetch", "--quiet", "--depth=1", "--no-tags", "origin", refspec)
    except GitError as error:
        if _COMMIT.match(ref):
            # Some servers refuse to send a single commit, so fetch all branches.
            git("fetch", "--quiet", "--no-tags", "origin", "+refs/heads/*:refs/remotes/origin/*")
            return ref
        if not isinstance(error, _ShallowUnsupportedError):
            raise
        git("fetch", "--quiet", "--no-tags", "origin", refspec)  # a plain file server cannot do shallow fetches
    return "FETCH_HEAD"
