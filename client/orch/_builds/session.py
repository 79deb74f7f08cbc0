"""Runs a build on a node: the client side of the protocol in `orch_model.builds.session`."""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable, Mapping
from typing import Any

from orch._builds.inputs import local_inputs
from orch._builds.listing import Entry, list_directory, read_ignore_rules
from orch._builds.request import encode_request
from orch._builds.ssh import SshAgentProxy
from orch._builds.used_paths import UsedPaths, copied_patterns
from orch._builds.used_registries import used_registries
from orch_model.builds import session as protocol
from orch_model.builds.events import BuildEvent, BuildEventKind, Progress
from orch_model.builds.session import BuildSession, SessionBroken
from orch_model.builds.spec import Build, BuildResult
from orch_rpc.errors import InvalidArgument, OrchError, Unavailable, from_call_error

#: Windows lacks the first of these options, and only Windows has the second.
_READ_FLAGS = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)


def build(
    session: BuildSession,
    spec: Build,
    on_event: Progress | None,
    on_registries: Callable[[list[str]], object] = lambda _registries: None,
    stop: threading.Event | None = None,
) -> BuildResult:
    """Builds an image. It blocks, and raises the errors of `Images.build`.

    Args:
        session: the connection to the node. Shutting down its socket ends the build.
        spec: what to build.
        on_event: receives the progress. None makes the build quiet.
        on_registries: receives the registries that the build pulls from, before anything is sent.
        stop: ends the preparations when it is set.
    """
    with local_inputs(spec, stop) as local:
        request, listings = _request(local, stop, progress=on_event is not None)
        on_registries(used_registries(request))
        what = f"cannot build {spec.image or 'the image'}"
        agents = SshAgentProxy(session, local.agents)
        try:
            session.send_json(protocol.REQUEST, request)
            while True:
                kind, content = session.receive()
                if kind == protocol.EVENT and on_event is not None:
                    on_event(parse_event(protocol.parse_json(content)))
                elif kind == protocol.NEED:
                    for directory, entry in _requested_files(protocol.parse_json(content), listings):
                        _send_file(session, directory, entry)
                elif kind == protocol.RESULT:
                    return BuildResult(parse_image_id(protocol.parse_json(content)))
                elif kind in (protocol.AGENT_OPEN, protocol.AGENT_DATA, protocol.AGENT_CLOSE) and local.agents:
                    agents.received(kind, content)
                elif kind == protocol.FAILURE:
                    raise _failure(protocol.parse_json(content), what)
        except SessionBroken as error:
            raise Unavailable(what, str(error), "check the orchd log on the node") from error
        finally:
            agents.close()


def _request(
    spec: Build, stop: threading.Event | None, *, progress: bool
) -> tuple[dict[str, object], dict[str, dict[str, Any]]]:
    """Returns the request for the node, and the listings in it by name."""
    request = {"version": protocol.VERSION, **encode_request(spec, progress=progress)}
    directories = {"": spec.context, **spec.directories}
    listings = _list_contexts(directories, spec.dockerfile_path, str(request["dockerfile"]), stop)
    request["context"] = listings[""]
    if spec.directories:
        request["folders"] = {name: listings[name] for name in spec.directories}
    return request, listings


def _list_contexts(
    directories: Mapping[str, str], dockerfile: str, dockerfile_text: str, stop: threading.Event | None
) -> dict[str, dict[str, Any]]:
    """Returns the listing of each build context, by name. The name of the main context is empty."""
    owner = _cache_owner()
    listings: dict[str, dict[str, Any]] = {}
    for name, directory in directories.items():
        if not directory:
            listings[name] = {"folder": "", "owner": "", "entries": []}
            continue
        if not os.path.isdir(directory):
            raise InvalidArgument(f"cannot build from {directory}", "no such directory", "correct the path")
        rules = read_ignore_rules(directory, os.path.join(directory, "Dockerfile") if name else dockerfile)
        patterns = copied_patterns(dockerfile_text, name) if name else None
        used = UsedPaths(directory, patterns) if patterns else None
        listings[name] = {"folder": directory, "owner": owner, "entries": list_directory(directory, rules, used, stop)}
    return listings


def _requested_files(request: object, listings: Mapping[str, dict[str, Any]]) -> list[tuple[str, Entry]]:
    """Returns the directory and entry of each file that the node requests. Only listed regular files are sent."""
    match request:
        case [str(name), list(positions)] if name in listings:
            entries = listings[name]["entries"]
            if all(isinstance(at, int) and 0 <= at < len(entries) and stat.S_ISREG(entries[at][1]) for at in positions):
                return [(listings[name]["folder"], entries[at]) for at in positions]
    raise SessionBroken("the node requested a file that is not in the build context")


def parse_event(fields: object) -> BuildEvent:
    """Returns the validated event of an EVENT frame."""
    match fields:
        case [str(kind), int(step), str(text), int(elapsed_s) | float(elapsed_s)]:
            known = next((each for each in BuildEventKind if each.value == kind), BuildEventKind.NOTE)
            return BuildEvent(known, step, text, elapsed_s)
    raise SessionBroken("the node sent an invalid event")


def _failure(fields: object, what: str) -> OrchError:
    match fields:
        case {"code": str(code), "message": str(message)}:
            error_type = type(from_call_error(code, ""))
            return error_type(what, message)
    raise SessionBroken("the node sent an invalid failure")


def parse_image_id(result: object) -> str:
    """Returns the validated image ID. Scripts pass it on to other commands, through --iidfile or standard output."""
    match result:
        case {"id": str(found)} if found.startswith("sha256:") and found.isascii() and found[7:].isalnum():
            return found
    raise SessionBroken("the node sent an invalid image ID")


def _send_file(session: BuildSession, directory: str, entry: Entry) -> None:
    path = f"{directory}/{entry[0]}"
    try:
        descriptor = os.open(path, _READ_FLAGS)
        try:
            data = os.read(descriptor, protocol.PART_BYTES)
            while len(data) == protocol.PART_BYTES:
                session.send(protocol.PART, data)
                data = os.read(descriptor, protocol.PART_BYTES)
            session.send(protocol.LAST, data)
        finally:
            os.close(descriptor)
    except OSError as error:
        why = error.strerror or str(error)
        raise InvalidArgument(f"cannot read {path}", why, "fix it, or exclude it in .dockerignore") from error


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
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
            stream.write(secret)
    except OSError:  # a concurrent build created it first, or the directory is not writable
        return ""
    return secret
