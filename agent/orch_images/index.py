"""The index of images and their names, stored in one file that is replaced atomically."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from orch_images.errors import StoreCorrupt
from orch_support.clock import now_unix_ms
from orch_support.loggers import report_damage
from orch_support.state_files import write_file

_VERSION = 1
_BACKUP_SUFFIX = ".backup"


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """The store's record of one image: its ID, layers, size and original manifest digest."""

    id: str
    chain_ids: tuple[str, ...]
    size_bytes: int
    manifest_digest: str = ""


@dataclass(frozen=True, slots=True)
class Index:
    """The table of all images in a node's store and their names.

    `images` is keyed by image ID. `references` maps each fully qualified name to an image ID.
    """

    images: Mapping[str, IndexEntry] = field(default_factory=dict)
    references: Mapping[str, str] = field(default_factory=dict)
    #: When each reference was last assigned, in Unix milliseconds.
    tagged_at: Mapping[str, int] = field(default_factory=dict)
    #: The digest references (`name@sha256:…`) that came from an archive, and that no pull has confirmed.
    loaded: frozenset[str] = frozenset()

    def names_of(self, image_id: str) -> tuple[str, ...]:
        """Returns the sorted canonical references of an image."""
        return tuple(sorted(name for name, target in self.references.items() if target == image_id))

    def with_image(
        self, entry: IndexEntry, names: tuple[str, ...], tagged_at_unix_ms: int, *, is_loaded: bool = False
    ) -> Index:
        """Returns a copy of the index with an image added, and `names` assigned to it at the given time.

        `is_loaded` means that the image came from an archive, so its new digest references are marked as unconfirmed.
        """
        new_digests = {name for name in names if "@" in name and name not in self.references}
        return Index(
            {**self.images, entry.id: entry},
            {**self.references, **dict.fromkeys(names, entry.id)},
            {**self.tagged_at, **dict.fromkeys(names, tagged_at_unix_ms)},
            self.loaded.union(new_digests) if is_loaded else self.loaded.difference(names),
        )

    def next_tag_time(self, names: tuple[str, ...]) -> int:
        """Returns the time to record for assigning `names` to an image now, in Unix milliseconds.

        The result is always later than the names' previous assignment, even if that came from a node whose clock is
        ahead.
        """
        return max([now_unix_ms(), *(self.tagged_at.get(name, 0) + 1 for name in names)])

    def without_names(self, names: tuple[str, ...]) -> Index:
        """Returns a copy of the index without the given names. Their images are kept."""
        return replace(self, references={name: target for name, target in self.references.items() if name not in names})

    def without_image(self, image_id: str) -> Index:
        """Returns the index without an image and its names."""
        return Index(
            {key: entry for key, entry in self.images.items() if key != image_id},
            {name: target for name, target in self.references.items() if target != image_id},
            self.tagged_at,
            self.loaded,
        )


def read(path: Path, rebuild: Callable[[], Index]) -> Index:
    """Reads the index, falling back to the backup copy and then to `rebuild`. A missing index is treated as empty.

    Raises:
        StoreCorrupt: the index was written by a newer version.
    """
    if not path.exists():
        return Index()
    if table := _parse(path):
        return table
    if table := _parse(path.with_suffix(_BACKUP_SUFFIX)):
        report_damage(path, "its backup copy is used")
        return table
    report_damage(path, "images have lost their names; tag, pull or load them again")
    return rebuild()


def _parse(path: Path) -> Index | None:
    try:
        raw = json.loads(path.read_bytes())
        if raw["version"] != _VERSION:
            raise StoreCorrupt(f"{path} has version {raw['version']}, this orch reads {_VERSION}; use the newer orch")
        images = {
            image_id: IndexEntry(image_id, tuple(item["chain_ids"]), item["size_bytes"], item["manifest_digest"])
            for image_id, item in raw["images"].items()
        }
        # The lookup raises KeyError for a name without an image, so that such an index counts as damaged.
        references = {name: images[image_id].id for name, image_id in raw["references"].items()}
        return Index(images, references, dict(raw["tagged_at"]), frozenset(raw.get("loaded", ())))
    except FileNotFoundError, ValueError, KeyError, TypeError, AttributeError:
        return None


def write(path: Path, index: Index, *, durable: bool) -> None:
    """Atomically replaces the index file and its backup copy. With `durable`, the index is synced to disk."""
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
        "loaded": sorted(index.loaded.intersection(index.references)),
    }
    content = json.dumps(raw, indent=1, sort_keys=True).encode()
    write_file(path.with_suffix(_BACKUP_SUFFIX), content, durable=False)  # only read if the synced file is damaged
    write_file(path, content, durable=durable)
