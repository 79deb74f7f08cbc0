"""The table of images and their names: one file, replaced as a whole."""

import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from orch_agent.images import files
from orch_agent.images.errors import StoreCorrupt

_VERSION = 1


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """One image in the table."""

    id: str
    chain_ids: tuple[str, ...]
    size_bytes: int
    manifest_digest: str = ""


@dataclass(frozen=True, slots=True)
class Index:
    """The whole table: images by id, ids by canonical reference."""

    images: Mapping[str, IndexEntry] = field(default_factory=dict)
    references: Mapping[str, str] = field(default_factory=dict)
    #: When each reference was last assigned, in Unix milliseconds. Tables of older versions have no times.
    tagged_at: Mapping[str, int] = field(default_factory=dict)

    def names_of(self, image_id: str) -> tuple[str, ...]:
        """Canonical references that name an image, sorted."""
        return tuple(sorted(name for name, target in self.references.items() if target == image_id))

    def with_image(self, entry: IndexEntry, names: tuple[str, ...], tagged_at_unix_ms: int) -> "Index":
        """The table with an image added and names pointed at it at the given time."""
        return Index(
            {**self.images, entry.id: entry},
            {**self.references, **dict.fromkeys(names, entry.id)},
            {**self.tagged_at, **dict.fromkeys(names, tagged_at_unix_ms)},
        )

    def next_tag_time(self, names: tuple[str, ...]) -> int:
        """The current Unix time in milliseconds, but always after the names' last assignment: clocks differ."""
        return max([time.time_ns() // 1_000_000, *(self.tagged_at.get(name, 0) + 1 for name in names)])

    def without_names(self, names: tuple[str, ...]) -> "Index":
        """The table without some names; their images stay."""
        return replace(self, references={name: target for name, target in self.references.items() if name not in names})

    def without_image(self, image_id: str) -> "Index":
        """The table without an image and its names."""
        return Index(
            {key: entry for key, entry in self.images.items() if key != image_id},
            {name: target for name, target in self.references.items() if target != image_id},
            self.tagged_at,
        )


def read(path: Path) -> Index:
    """Read the table; a missing file is an empty one.

    Raises:
        StoreCorrupt: the file is not a table of a version that this program knows.
    """
    try:
        raw = json.loads(path.read_bytes())
        if raw["version"] != _VERSION:
            raise StoreCorrupt(f"{path} has version {raw['version']}, this orch reads {_VERSION}; use the newer orch")
        images = {
            image_id: IndexEntry(image_id, tuple(item["chain_ids"]), item["size_bytes"], item["manifest_digest"])
            for image_id, item in raw["images"].items()
        }
        return Index(images, dict(raw["references"]), dict(raw.get("tagged_at", {})))
    except FileNotFoundError:
        return Index()
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise StoreCorrupt(f"{path} is unreadable ({error!r}); remove it and load the images again") from error


def write(path: Path, index: Index, *, durable: bool) -> None:
    """Replace the table."""
    raw = {
        "version": _VERSION,
        "images": {
            entry.id: {
                "chain_ids": list(entry.chain_ids),
                "size_bytes": entry.size_bytes,
                "manifest_digest": entry.manifest_digest,
            }
            for entry in index.images.values()
        },
        "references": dict(index.references),
        "tagged_at": {name: at for name, at in index.tagged_at.items() if name in index.references},
    }
    files.write_atomically(path, json.dumps(raw, indent=1, sort_keys=True).encode(), durable=durable)
