"""Has a node build an image: the conversation of `orch_model.build.session`, from the client's side."""

from __future__ import annotations

import os
import stat

from orch_cli.build.listing import list_folder, read_ignore_rules
from orch_cli.build.request import is_remote
from orch_cli.errors import CliError
from orch_model.build import session as protocol
from orch_model.build.session import BuildSession, SessionBroken

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any, Protocol

    from orch_cli.build.listing import Entry
    from orch_cli.build.request import Build

    class Progress(Protocol):
        """Shows what happens."""

        def show(self, event: list[object]) -> None:
            """Takes an event: its kind, the number of the step, a text, and the seconds since the step began."""

        def close(self) -> None:
            """Called when the build is over, also by an error."""


def build(session: BuildSession, wished: Build, progress: Progress | None) -> str:
    """Has an image built; returns its id.

    Args:
        session: with the node.
        wished: what shall be built.
        progress: shows what happens; None: nobody wants to know.

    Raises:
        CliError: it cannot be built, or the folder cannot be read.
    """
    if wished.agents or any(map(is_remote, (wished.context, *wished.folders.values()))):
        from orch_cli.build.inputs import local_inputs  # Slow to import, and most builds do not need it.

        with local_inputs(wished) as local:
            return _build(session, local, progress)
    return _build(session, wished, progress)


def _build(session: BuildSession, wished: Build, progress: Progress | None) -> str:
    wish = {"version": protocol.VERSION, **wished.wish(progress=progress is not None)}
    folders = {"": wished.context, **wished.folders}
    listings = _list_folders(folders, wished.dockerfile_path, str(wish["dockerfile"]))
    wish["context"] = listings[""]
    if wished.folders:
        wish["folders"] = {name: listings[name] for name in wished.folders}
    agents = None
    if wished.agents:
        from orch_cli.build.ssh import Agents

        agents = Agents(session, wished.agents)
    what = f"cannot build {wished.image}" if wished.image else "cannot build the image"
    try:
        session.send_json(protocol.REQUEST, wish)
        while True:
            kind, content = session.receive()
            if kind == protocol.EVENT and progress is not None:
                progress.show(protocol.parse_json(content))
            elif kind == protocol.NEED:
                for folder, entry in _requested_files(protocol.parse_json(content), listings):
                    _send_file(session, folder, entry)
            elif kind == protocol.RESULT:
                return _image_id(protocol.parse_json(content))
            elif kind in (protocol.AGENT_OPEN, protocol.AGENT_DATA, protocol.AGENT_CLOSE) and agents is not None:
                agents.received(kind, content)
            elif kind == protocol.FAILURE:
                raise CliError(what, protocol.parse_json(content)["message"])
    except SessionBroken as error:
        raise CliError(what, str(error), "look at the log of orchd on the node") from error
    finally:
        if progress is not None:
            progress.close()


def _list_folders(folders: Mapping[str, str], dockerfile: str, dockerfile_text: str) -> dict[str, dict[str, Any]]:
    """What the node is told of each folder."""
    owner = _owner()
    listings: dict[str, dict[str, Any]] = {}
    for name, folder in folders.items():
        if not folder:
            listings[name] = {"folder": "", "owner": "", "entries": []}
            continue
        if not os.path.isdir(folder):
            raise CliError(f"cannot build from {folder}", "there is no such folder", "correct the path")
        rules = read_ignore_rules(folder, os.path.join(folder, "Dockerfile") if name else dockerfile)
        used = None
        if name:
            from orch_cli.build.used_paths import UsedPaths, copied_patterns

            if patterns := copied_patterns(dockerfile_text, name):
                used = UsedPaths(folder, patterns)
        listings[name] = {"folder": folder, "owner": owner, "entries": list_folder(folder, rules, used)}
    return listings


def _requested_files(request: object, listings: Mapping[str, dict[str, Any]]) -> list[tuple[str, Entry]]:
    """Returns the folder and entry of each file that the node requests. Only listed regular files are sent."""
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


def _send_file(session: BuildSession, folder: str, entry: Entry) -> None:
    path = f"{folder}/{entry[0]}"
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
        raise CliError(f"cannot read {path}", why, "correct it, or keep it out with .dockerignore") from error


def _owner() -> str:
    """A secret of this user, by which the node finds what it has of their folders. Empty: it shall keep nothing."""
    base = os.environ.get("XDG_CACHE_HOME", "") or os.path.join(os.path.expanduser("~"), ".cache")
    path = os.path.join(base, "orch", "builder-id")
    try:
        with open(path, encoding="ascii") as stream:
            return stream.read(64)
    except FileNotFoundError:
        return _new_owner(path)
    except (OSError, ValueError):
        return ""


def _new_owner(path: str) -> str:
    secret = os.urandom(32).hex()
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as stream:
            stream.write(secret)
    except OSError:  # another build was quicker, or there is no place for it
        return ""
    return secret
