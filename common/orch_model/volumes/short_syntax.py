"""The short syntax of mounts, which stack files and ``docker run -v`` share."""

from typing import Final, NamedTuple

PROPAGATIONS: Final = ("private", "rprivate", "shared", "rshared", "slave", "rslave")
#: Docker's options for SELinux labels and for shared files on macOS, which are accepted and ignored.
_IGNORED: Final = ("z", "Z", "cached", "delegated", "consistent")


class ShortVolume(NamedTuple):
    """A parsed short-syntax volume. ``source`` is empty for an anonymous volume."""

    source: str
    target: str
    read_only: bool
    no_copy: bool
    propagation: str
    unknown: tuple[str, ...]


def parse_volume(text: str) -> ShortVolume:
    """Parses a mount in the short syntax ``[source:]target[:options]``.

    Unknown options are returned in `unknown` rather than refused.

    Raises:
        ValueError: a part is empty, or there are too many colons.
    """
    parts = text.split(":")
    if any(not part for part in parts):
        raise ValueError("a part between colons is empty")
    if len(parts) > 3:
        raise ValueError("too many colons; expected source:target:options")
    if len(parts) == 1:
        source, target, options = "", parts[0], ""
    elif len(parts) == 2:
        source, target, options = parts[0], parts[1], ""
    else:
        source, target, options = parts
    read_only = no_copy = False
    propagation = ""
    unknown = []
    words = options.split(",") if options else []
    for word in words:
        if word in ("ro", "rw"):
            read_only = word == "ro"
        elif word == "nocopy":
            no_copy = True
        elif word in PROPAGATIONS:
            propagation = word
        elif word not in _IGNORED:
            unknown.append(word)
    return ShortVolume(source, target, read_only, no_copy, propagation, tuple(unknown))
