"""Runs a build on a node: the client side of the protocol in `orch_model.builds.session`."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from orch_cli.builds.inputs import local_inputs
from orch_cli.builds.listing import Entry, list_directory, read_ignore_rules
from orch_cli.builds.request import encode_request
from orch_cli.builds.ssh import SshAgentProxy
from orch_cli.builds.used_paths import UsedPaths, copied_patterns
from orch_cli.errors import CliError
from orch_model.builds import session as protocol
from orch_model.builds.session import BuildSession, SessionBroken
from orch_model.builds.spec import Build, is_remote


class Progress(Protocol):
    """A display for build events."""

    def show(self, event: list[object]) -> None:
        """Shows an event: its kind, step number, text, and the seconds since the step started."""

    def close(self) -> None:
        """Finishes the display, whether or not the build succeeded."""


def build(
    session: BuildSession,
    spec: Build,
    progress: Progress | None,
    on_request: Callable[[Mapping[str, Any]], None] = lambda _request: None,
) -> str:
    """Builds an image and returns its ID.

    Args:
        session: the connection to the node.
        spec: what to build.
        progress: the display for build events, or None for a quiet build.
        on_request: called with the encoded request before anything is sent.

    Raises:
        CliError: the build failed, or the context cannot be read.
    """
    if spec.agents or any(map(is_remote, (spec.context, *spec.directories.values()))):
        with local_inputs(spec) as local:
            return _build(session, local, progress, on_request)
    return _build(session, spec, progress, on_request)


def _build(
    session: BuildSession, spec: Build, progress: Progress | None, on_request: Callable[[Mapping[str, Any]], None]
) -> str:
    request = {"version": protocol.VERSION, **encode_request(spec, progress=progress is not None)}
    directories = {"": spec.context, **spec.directories}
    listings = _list_contexts(directories, spec.dockerfile_path, str(request["dockerfile"]))
    request["context"] = listings[""]
    if spec.directories:
        request["folders"] = {name: listings[name] for name in spec.directories}
    on_request(request)
    agents = None
    if spec.agents:
        agents = SshAgentProxy(session, spec.agents)
    what = f"cannot build {spec.image}" if spec.image else "cannot build the image"
    try:
        session.send_json(protocol.REQUEST, request)
        while True:
            kind, content = session.receive()
            if kind == protocol.EVENT and progress is not None:
                progress.show(protocol.parse_json(content))
            elif kind == protocol.NEED:
                for directory, entry in _requested_files(protocol.parse_json(content), listings):
                    _send_file(session, directory, entry)
            elif kind == protocol.RESULT:
                return _image_id(protocol.parse_json(content))
            elif kind in (protocol.AGENT_OPEN, protocol.AGENT_DATA, protocol.AGENT_CLOSE) and agents is not None:
                agents.received(kind, content)
            elif kind == protocol.FAILURE:
                raise CliError(what, protocol.parse_json(content)["message"])
    except SessionBroken as error:
        raise CliError(what, str(error), "check the orchd log on the node") from error
    finally:
        if progress is not None:
            progress.close()


def _list_contexts(directories: Mapping[str, str], dockerfile: str, dockerfile_text: str) -> dict[str, dict[str, Any]]:
    """Returns the listing of each build context, by name."""
    owner = _cache_owner()
    listings: dict[str, dict[str, Any]] = {}
    for name, directory in directories.items():
        if not directory:
            listings[name] = {"folder": "", "owner": "", "entries": []}
            continue
        if not os.path.isdir(directory):
            raise CliError(f"cannot build from {directory}", "no such directory", "correct the path")
        rules = read_ignore_rules(directory, os.path.join(directory, "Dockerfile") if name else dockerfile)
        used = None
        if name and (patterns := copied_patterns(dockerfile_text, name)):
            used = UsedPaths(directory, patterns)
        listings[name] = {"folder": directory, "owner": owner, "entries": list_directory(directory, rules, used)}
    return listings


def _requested_files(request: object, listings: Mapping[str, dict[str, Any]]) -> list[tuple[str, Entry]]:
    """Returns the directory and entry of each file that the node requests. Only listed regular files are sent."""
    match request:
        case [str(name), list(positions)] if name in listings:
            entries = listings[name]["entries"]
            if all(isinstance(at, int) and 0 <= at < len(entries) and stat.S_ISREG(entries[at][1]) for at in positions):
                return [(listings[name]["folder"], entries[at]) for at in positions]
    raise SessionBroken("the node requested a file that is not in the build context")


def _image_id(result: object) -> str:
    """Returns the validated image ID. Scripts pass it on to other commands, through --iidfile or standard output."""
    match result:
        case {"id": str(found)} if found.startswith("sha256:") and found.isascii() and found[7:].isalnum():
            return found
    raise SessionBroken("the node sent an invalid image ID")


def _send_file(session: BuildSession, directory: str, entry: Entry) -> None:
    path = f"{directory}/{entry[0]}"
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            while len(data := os.read(descriptor, protocol.PART_BYTES)) == protocol.PART_BYTES:
                session.send(protocol.PART, data)
            session.send(protocol.LAST, data)
        finally:
            os.close(descriptor)
    except OSError as error:
        why = error.strerror or str(error)
        raise CliError(f"cannot read {path}", why, "fix it, or exclude it in .dockerignore") from error


def _cache_owner() -> str:
    """Returns the per-user secret that keys the node's cache of build contexts. An empty string disables the cache."""
    base = os.environ.get("XDG_CACHE_HOME", "") or os.path.join(os.path.expanduser("~"), ".cache")
    path = os.path.join(base, "orch", "builder-id")
    try:
        with open(path, encoding="ascii") as stream:
            return stream.read(64)
    except FileNotFoundError:
        return _create_cache_owner(path)
    except (OSError, ValueError):
        return ""


def _create_cache_owner(path: str) -> str:
    secret = os.urandom(32).hex()
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as stream:
            stream.write(secret)
    except OSError:  # a concurrent build created it first, or the directory is not writable
        return ""
    return secret
