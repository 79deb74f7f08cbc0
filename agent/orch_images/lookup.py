"""Finds images in the index by name, digest or ID prefix."""

import difflib
import re
from collections.abc import Collection

from orch_images import reference
from orch_images.errors import (
    ImageNotFound,
    InvalidReference,
)
from orch_images.index import Index, IndexEntry

_ID = re.compile(r"(?:sha256:)?([0-9a-f]{4,64})\Z")
_SUGGESTIONS = 3


def find_image(table: Index, name_or_id: str) -> IndexEntry:
    """Returns the entry for a name, an ID or a unique ID prefix.

    Raises:
        ImageNotFound: no image matches, or several do.
    """
    canonical = stored_name(table, name_or_id)
    if canonical:
        return table.images[table.references[canonical]]
    matches = _by_id(table, name_or_id)
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise ImageNotFound(f"{name_or_id!r} matches the IDs of {len(matches)} images; use more digits of the ID")
    known = familiar_names(tuple(table.references))
    near = difflib.get_close_matches(name_or_id, known, _SUGGESTIONS, 0.6)
    hint = f"did you mean {' or '.join(near)}? Otherwise " if near else ""
    raise ImageNotFound(
        f"no image {name_or_id!r} on this node; {hint}get it with orch image pull, orch image load, orch "
        "image import or orch image build"
    )


def stored_name(table: Index, name: str) -> str | None:
    """Returns the canonical reference under which the index stores `name`, or None."""
    if name.startswith("sha256:") and _ID.match(name):
        return None  # Such an ID is also a valid tag of a repository named "sha256", which must not shadow it.
    try:
        parsed = reference.parse(name)
    except InvalidReference:
        return None
    if parsed.canonical in table.references:
        return parsed.canonical
    if parsed.digest is None:
        return None
    for canonical, image_id in table.references.items():
        same_name = reference.parse(canonical).name == parsed.name
        if same_name and parsed.digest == table.images[image_id].manifest_digest:
            return canonical
    return None


def _by_id(table: Index, text: str) -> tuple[IndexEntry, ...]:
    match = _ID.match(text)
    if not match:
        return ()
    start = f"sha256:{match.group(1)}"
    return tuple(entry for key, entry in table.images.items() if key.startswith(start))


def names_removed_with(name: str, names: Collection[str]) -> tuple[str, ...]:
    """Returns which of an image's `names` to remove when the user removes `name`.

    That is `name` itself and, if no other tag of its repository remains, the repository's digest references.
    """
    repository = reference.parse(name).name
    alike = [other for other in names if other != name and reference.parse(other).name == repository]
    has_other_tag = any("@" not in other for other in alike)
    return (name,) if has_other_tag else (name, *alike)


def has_several_names(names: Collection[str]) -> bool:
    """Returns whether an image's references include more than one tag or more than one repository.

    As in Docker, a digest reference does not count as a tag.
    """
    tags = [name for name in names if "@" not in name]
    return len(tags) > 1 or len({reference.parse(name).name for name in names}) > 1


def familiar_names(names: Collection[str]) -> tuple[str, ...]:
    """Returns the sorted short forms of canonical references."""
    return tuple(sorted(reference.parse(name).familiar for name in names))
