"""Translates the `mounts` of an OCI bundle into arguments for the kernel's mount API."""

from __future__ import annotations

import posixpath

from orch_runtime.config.parts import IdMap, read_id_maps
from orch_runtime.values import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.config.reader import ConfigReader

ATTRIBUTE_ATIME_MASK = 0x70
# Maps an option to (mount attribute, whether it sets or clears it). See include/uapi/linux/mount.h.
_ATTRIBUTES: dict[str, tuple[int, bool]] = {
    "ro": (1, True),
    "rw": (1, False),
    "nosuid": (2, True),
    "suid": (2, False),
    "nodev": (4, True),
    "dev": (4, False),
    "noexec": (8, True),
    "exec": (8, False),
    "nodiratime": (0x80, True),
    "diratime": (0x80, False),
    "nosymfollow": (0x200000, True),
    "symfollow": (0x200000, False),
    "relatime": (0, True),
    "noatime": (0x10, True),
    "strictatime": (0x20, True),
    "atime": (0x10, False),
    "norelatime": (0, False),
    "nostrictatime": (0x20, False),
}
_ATIME_OPTIONS = {"relatime", "noatime", "strictatime"}
_PROPAGATION = {"shared": 1 << 20, "slave": 1 << 19, "private": 1 << 18, "unbindable": 1 << 17}
_IGNORED_OPTIONS = {"defaults", "newinstance", "async", "silent", "loud", "nolazytime", "nomand", "noiversion", "user"}


@value
class OciMount:
    """A mount. Kind `bind` has a source on the host, and any other kind is a file system type.

    `recursive_set` and `recursive_clear` also apply to submounts. `idmap` is "idmap", or "ridmap" to include submounts.
    It shifts file ownership by the mount's own ID maps, which default to the container's.
    """

    kind: str
    source: str
    target: str
    set_attributes: int
    clear_attributes: int
    recursive_set: int
    recursive_clear: int
    recursive_bind: bool
    propagation: int
    propagation_recursive: bool
    options: tuple[tuple[str, str], ...]
    copy_up: bool
    idmap: str = ""
    uid_maps: tuple[IdMap, ...] = ()
    gid_maps: tuple[IdMap, ...] = ()


def _merge(option: str, attributes: list[int]) -> None:
    bit, on = _ATTRIBUTES[option]
    if option in _ATIME_OPTIONS:
        attributes[0] &= ~ATTRIBUTE_ATIME_MASK
        attributes[1] |= ATTRIBUTE_ATIME_MASK
    if on:
        attributes[0] |= bit
        if not bit & ATTRIBUTE_ATIME_MASK:
            attributes[1] &= ~bit
    else:
        attributes[0] &= ~bit
        attributes[1] |= ATTRIBUTE_ATIME_MASK if bit & ATTRIBUTE_ATIME_MASK else bit


def _inline_maps(reader: ConfigReader, text: str) -> tuple[tuple[IdMap, ...], tuple[IdMap, ...]]:
    """Parses the value of `idmap=` in the format of Podman and crun: `uids=0-1000-10#10-11-5;gids=...`."""
    found: dict[str, tuple[IdMap, ...]] = {}
    for part in text.split(";"):
        key, _, ranges = part.partition("=")
        numbers = [entry.split("-") for entry in ranges.split("#")]
        if key not in ("uids", "gids") or not all(len(n) == 3 and all(word.isdigit() for word in n) for n in numbers):
            raise reader.fail("options", f"idmap={text!r} must have the form uids=FROM-TO-COUNT;gids=FROM-TO-COUNT")
        found[key] = tuple(IdMap(int(first), int(second), int(count)) for first, second, count in numbers)
    return found.get("uids", ()), found.get("gids", ())


def read_mount(reader: ConfigReader, bundle: str) -> OciMount:  # noqa: PLR0912 -- one branch for each kind of option
    """Reads one entry of `mounts`. A relative bind source is resolved against the bundle.

    Raises:
        InvalidConfig: A field is invalid.
    """
    target = posixpath.normpath("/" + reader.text("destination"))
    target = "/" + target.lstrip("/")
    if target == "/":
        raise reader.fail("destination", "cannot be '/': the rootfs is mounted there")
    kind, source = reader.text("type", ""), reader.text("source", "")
    own, below = [0, 0], [0, 0]
    propagation, propagation_recursive, recursive, copy_up = 0, False, False, False
    bind = kind == "bind"
    options: list[tuple[str, str]] = []
    idmap = ""
    uid_maps: tuple[IdMap, ...] = ()
    gid_maps: tuple[IdMap, ...] = ()
    for option in reader.texts("options", 256):
        plain = option.removeprefix("r") if option.startswith("r") else option
        if option in ("bind", "rbind"):
            bind, recursive = True, recursive or option == "rbind"
        elif option in _ATTRIBUTES:
            _merge(option, own)
        elif option in _PROPAGATION:
            propagation, propagation_recursive = _PROPAGATION[option], False
        elif option != plain and plain in _PROPAGATION:
            propagation, propagation_recursive = _PROPAGATION[plain], True
        elif option != plain and plain in _ATTRIBUTES:
            _merge(plain, below)
        elif option == "tmpcopyup":
            copy_up = True
        elif option.partition("=")[0] in ("idmap", "ridmap"):
            idmap, _, maps = option.partition("=")
            if maps:
                uid_maps, gid_maps = _inline_maps(reader, maps)
        elif option not in _IGNORED_OPTIONS:
            key, _, value = option.partition("=")
            options.append((key, value.strip('"')))
    if reader.has("uidMappings") or reader.has("gidMappings"):
        uid_maps, gid_maps = read_id_maps(reader, "uidMappings"), read_id_maps(reader, "gidMappings")
        idmap = idmap or "idmap"
    if bool(uid_maps) != bool(gid_maps):
        raise reader.fail("uidMappings", "and gidMappings must be given together")
    reader.ignore("options")
    reader.finish()
    if bind:
        kind = "bind"
        if not source:
            raise reader.fail("source", "is required for a bind mount")
        source = posixpath.join(bundle, source)
        # File system options do not apply to bind mounts, and other runtimes ignore them too.
        options = []
    elif idmap:
        raise reader.fail("options", f"{idmap} applies only to bind mounts")
    elif not kind:
        raise reader.fail("type", "is required unless this is a bind mount")
    return OciMount(
        kind, source or kind, target, own[0], own[1], below[0], below[1], recursive, propagation,
        propagation_recursive, tuple(options), copy_up, idmap, uid_maps, gid_maps,
    )  # fmt: skip


def known_options() -> list[str]:
    """Returns the options that apply to every file system type."""
    recursive = [f"r{name}" for name in (*_ATTRIBUTES, *_PROPAGATION)]
    return sorted(
        {"bind", "rbind", "tmpcopyup", "idmap", "ridmap", *_ATTRIBUTES, *_PROPAGATION, *recursive, *_IGNORED_OPTIONS}
    )
