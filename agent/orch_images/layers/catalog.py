"""Finds the unpacked, immutable layers of an image store by chain ID. `store.LayerStore` adds and packs them.

Directory names use a shortened chain ID, because the paths of all layers must fit into one page of overlayfs mount
options. The full chain ID is stored in `layer.json` and checked on every lookup.
"""

import base64
import contextlib
import json
import os
import secrets
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path

from orch_images import digests
from orch_images.errors import NotPermitted, StoreCorrupt
from orch_images.remembered_digests import RememberedDigests
from orch_model.images.shipped import PRIVATE_IMAGE, SHIPPED_DIRECTORY
from orch_support.loggers import report_damage
from orch_support.state_files import write_file

_NAME_CHARACTERS = 13  # 65 bits in base 32; `get` detects collisions
DESCRIPTION_FILE = "layer.json"
TREE = "diff"


@dataclass(frozen=True, slots=True)
class Layer:
    """A layer in the store."""

    chain_id: str
    diff_id: str
    entries: int
    size_bytes: int
    #: The blob that it was pulled from, as `registry/repository@digest`; empty if it was not pulled.
    origin: str = ""
    #: The size of that blob.
    origin_bytes: int = 0
    #: The media type of that blob.
    origin_type: str = ""
    #: The digest and size of the layer's gzipped blob, known from a push or a shared cache; otherwise empty and 0.
    gzip_digest: str = ""
    gzip_bytes: int = 0


class LayerCatalog:
    """The unpacked layers under one directory."""

    def __init__(self, root: Path, staging: Path, *, durable: bool, is_for_team: bool = False) -> None:
        """Opens the layer store in `root`.

        `staging` is the directory for unfinished layers. It must be on the same file system, and the caller is
        responsible for clearing it. With `durable`, layers are synced to disk.

        With `is_for_team`, shipped content cannot be read, and built and imported layers are packed and then unpacked
        again. Repacking discards anything that the digest does not cover (sockets, the root's mode, files named like
        whiteouts), which matters because layers with the same digest are shared between users.
        """
        self._is_for_team = is_for_team
        self._root = root
        self._staging = staging
        self._durable = durable

    def stage(self) -> Path:
        """Creates and returns an empty staging directory."""
        directory = self._staging / secrets.token_hex(8)
        directory.mkdir()
        return directory

    def tree(self, chain_id: str) -> Path:
        """Returns the directory that holds the layer's files, for use as an overlay's lower directory.

        Raises:
            NotPermitted: the store was opened for a team's job, such as a build, and the layer holds shipped content.
        """
        if self._is_for_team and self.shipped_for(chain_id):
            raise NotPermitted(PRIVATE_IMAGE)
        return self._directory(chain_id) / TREE

    def shipped_for(self, chain_id: str) -> str:
        """Returns the name of the stack whose shipped content a layer holds, or "" for any other layer."""
        directory = self._directory(chain_id) / TREE / SHIPPED_DIRECTORY
        if directory.is_symlink() or not directory.is_dir():
            return ""
        with os.scandir(directory) as entries:
            return next((entry.name for entry in entries), "")

    def get(self, chain_id: str) -> Layer | None:
        """Returns a layer by chain ID, or None if it is missing or its metadata is damaged.

        Raises:
            StoreCorrupt: the directory belongs to a different chain ID.
        """
        path = self._directory(chain_id) / DESCRIPTION_FILE
        try:
            layer = Layer(**json.loads(path.read_bytes()))
        except FileNotFoundError:
            return None
        except ValueError, TypeError:
            report_damage(path, "images with this layer count as missing until they are pulled, loaded or built again")
            return None
        if layer.chain_id != chain_id:
            raise StoreCorrupt(f"{path} belongs to {layer.chain_id}, not to {chain_id}; remove the image that has it")
        return layer

    def chain_ids(self, limit: int) -> list[str]:
        """Returns up to `limit` stored chain IDs, skipping layers that are unreadable or being removed."""
        found: list[str] = []
        with os.scandir(self._root) as entries:
            for entry in entries:
                if len(found) == limit:
                    break
                try:
                    found.append(str(json.loads((Path(entry.path) / DESCRIPTION_FILE).read_bytes())["chain_id"]))
                except OSError, ValueError, TypeError, KeyError:
                    continue
        return found

    def update(self, layer: Layer) -> None:
        """Rewrites the metadata file (`layer.json`) of a stored layer."""
        path = self._directory(layer.chain_id) / DESCRIPTION_FILE
        write_file(path, json.dumps(asdict(layer)).encode(), durable=self._durable)

    def remembered_digests(self, chain_id: str) -> RememberedDigests:
        """Returns the cache of COPY source digests for the file system whose top layer has this chain ID.

        The cached digests never go stale, because stored layers are immutable.
        """
        return RememberedDigests(self._directory(chain_id))

    def discard_unreferenced(self, referenced: Collection[str], trash: Path) -> int:
        """Moves all layers that are not in `referenced` to `trash`, and returns their total size in bytes.

        The caller must hold the ingest lock exclusively, so that new layers survive until their image is registered.
        """
        retained = {self._directory(chain_id).name for chain_id in referenced}
        freed_bytes = 0
        with os.scandir(self._root) as entries:
            directories = [Path(entry.path) for entry in entries if entry.name not in retained]
        for directory in directories:
            with contextlib.suppress(OSError, ValueError, TypeError):  # the size is unknown without metadata
                freed_bytes += Layer(**json.loads((directory / DESCRIPTION_FILE).read_bytes())).size_bytes
            directory.rename(trash / secrets.token_hex(8))
        return freed_bytes

    def _directory(self, chain_id: str) -> Path:
        raw = bytes.fromhex(digests.hex_of(chain_id))
        return self._root / base64.b32encode(raw).decode().lower()[:_NAME_CHARACTERS]
