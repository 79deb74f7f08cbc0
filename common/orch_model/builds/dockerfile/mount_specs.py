"""Parses and validates `RUN --mount` options.

Source: Dockerfile reference, RUN --mount.
"""

import csv
import posixpath
from collections.abc import Callable
from dataclasses import dataclass

from orch_model.builds.dockerfile.parser import Instruction
from orch_model.builds.errors import DockerfileError
from orch_support.text import parse_boolean
from orch_support.units import parse_size_bytes

_ALIASES = {"dst": "target", "destination": "target", "src": "source", "readonly": "ro", "readwrite": "rw"}
_KEYS = {
    "bind": frozenset({"type", "target", "source", "from", "ro", "rw"}),
    "cache": frozenset({"type", "target", "source", "from", "ro", "rw", "id", "sharing", "mode", "uid", "gid"}),
    "tmpfs": frozenset({"type", "target", "size"}),
    "secret": frozenset({"type", "target", "source", "id", "required", "mode", "uid", "gid", "env"}),
    "ssh": frozenset({"type", "target", "id", "required", "mode", "uid", "gid"}),
}
_SHARING = ("shared", "private", "locked")
MOUNTS_MAX = 50

type Fail = Callable[[str], DockerfileError]


@dataclass(frozen=True, slots=True)
class MountSpec:
    """One `--mount` with its defaults filled in."""

    kind: str
    #: An absolute path. Empty for a secret that is exposed only as an environment variable.
    target: str
    source: str = "/"
    #: A stage or image; empty for the build context.
    origin: str = ""
    id: str = ""
    sharing: str = "shared"
    read_only: bool = False
    required: bool = False
    mode: int | None = None
    uid: int = 0
    gid: int = 0
    size_bytes: int | None = None
    env: str = ""


def origins(instruction: Instruction) -> tuple[str, ...]:
    """Returns the unexpanded `from=` values of a RUN's mounts, which determine the stages that it depends on."""
    found = []
    for text in instruction.repeated.get("mount", ()):
        for field in _fields(text):
            key, _, value = field.partition("=")
            if key.strip().lower() == "from":
                found.append(value)
    return tuple(found)


def read(
    instruction: Instruction, working_dir: str, expanded: Callable[[str], str], fail: Fail
) -> tuple[MountSpec, ...]:
    """Parses a RUN's mounts. `expanded` expands variables, and `fail` creates an error for the instruction's line.

    Raises:
        DockerfileError: an option is unknown or invalid.
    """
    strings = instruction.repeated.get("mount", ())
    if len(strings) > MOUNTS_MAX:
        raise fail(f"RUN has {len(strings)} mounts; the limit is {MOUNTS_MAX}")
    return tuple(_read_one(expanded(text), working_dir, fail) for text in strings)


def _read_one(text: str, working_dir: str, fail: Fail) -> MountSpec:
    options = _options(text, fail)
    kind = options.get("type", "bind")
    if kind not in _KEYS:
        raise fail(f"--mount=type={kind} is not a valid mount type; choose one of {', '.join(sorted(_KEYS))}")
    unknown = sorted(options.keys() - _KEYS[kind])
    if unknown:
        raise fail(f"--mount=type={kind} has no option {unknown[0]}; it takes {', '.join(sorted(_KEYS[kind]))}")
    target = options.get("target", "")
    identity = _identity(kind, options)
    env = options.get("env", "")
    if kind in ("secret", "ssh"):
        if not identity:
            raise fail("--mount=type=secret needs id= or target=")
        if not target and not env:  # A secret that is passed as an environment variable needs no file.
            target = f"/run/ssh-agents/{identity}" if kind == "ssh" else f"/run/secrets/{identity}"
    elif not target:
        raise fail(f"--mount=type={kind} needs target=")
    if target:
        target = posixpath.normpath(posixpath.join("/", working_dir, target)).replace("//", "/")
        if target == "/":
            raise fail("--mount target=/ would hide the whole image; choose a subdirectory")
    return MountSpec(
        kind=kind,
        target=target,
        source=options.get("source", "/") or "/",
        origin=options.get("from", ""),
        id=identity or target,
        sharing=_sharing(options.get("sharing", "shared"), fail),
        read_only=_read_only(kind, options, fail),
        required=_boolean(options.get("required", "false"), "required", fail),
        mode=_octal(options["mode"], fail) if "mode" in options else None,
        uid=_number(options.get("uid", "0"), "uid", fail),
        gid=_number(options.get("gid", "0"), "gid", fail),
        size_bytes=_size(options["size"], fail) if "size" in options else None,
        env=env,
    )


def _identity(kind: str, options: dict[str, str]) -> str:
    """Returns a mount's `id` option, or else the default ID of a secret or SSH mount. Other mounts get ""."""
    if options.get("id"):
        return options["id"]
    file_name = posixpath.basename(options.get("target", ""))
    if kind == "secret":
        return options.get("source") or file_name
    if kind == "ssh":
        return file_name or "default"
    return ""


def _options(text: str, fail: Fail) -> dict[str, str]:
    options: dict[str, str] = {}
    for field in _fields(text):
        key, equals, value = field.partition("=")
        name = _ALIASES.get(key.strip().lower(), key.strip().lower())
        if not equals:
            if name not in ("ro", "rw", "required"):
                raise fail(f"--mount: {field!r} is not key=value")
            value = "true"
        if name in options:
            raise fail(f"--mount: {name} is given twice; keep one")
        options[name] = value
    return options


def _fields(text: str) -> list[str]:
    try:
        return next(iter(csv.reader([text])), [])
    except csv.Error:
        return text.split(",")


def _read_only(kind: str, options: dict[str, str], fail: Fail) -> bool:
    if "ro" in options:
        return _boolean(options["ro"], "ro", fail)
    if "rw" in options:
        return not _boolean(options["rw"], "rw", fail)
    return kind == "bind"


def _boolean(text: str, name: str, fail: Fail) -> bool:
    try:
        return parse_boolean(text)
    except ValueError:
        raise fail(f"--mount: {name}={text} is neither true nor false") from None


def _octal(text: str, fail: Fail) -> int:
    try:
        value = int(text, 8)
    except ValueError:
        value = -1
    if not 0 <= value <= 0o7777:
        raise fail(f"--mount: mode={text} is not an octal mode such as 0400")
    return value


def _number(text: str, name: str, fail: Fail) -> int:
    is_short_number = text.isdecimal() and text.isascii() and len(text) <= 10
    if not is_short_number or int(text) >= 1 << 32:
        raise fail(f"--mount: {name}={text} is not a number below 2^32")
    return int(text)


def _size(text: str, fail: Fail) -> int:
    try:
        return parse_size_bytes(text)
    except ValueError:
        raise fail(f"--mount: size={text} is not a size such as 64m") from None


def _sharing(text: str, fail: Fail) -> str:
    if text not in _SHARING:
        raise fail(f"--mount: sharing={text} is unknown; choose one of {', '.join(_SHARING)}")
    return text
