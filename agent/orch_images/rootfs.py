"""Creates an image from a root file system archive, such as the output of debootstrap."""

from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from orch_images.host_platform import parse_platform
from orch_images.layers.store import LayerStore
from orch_images.limits import UnpackLimits
from orch_images.model import ConfigDocument, HistoryEntry, ImageConfig, timestamp

DEFAULT_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
type ConfigEdit = Callable[[ImageConfig], ImageConfig]


def import_rootfs(
    tar: BinaryIO | Path, layers: LayerStore, limits: UnpackLimits, configure: ConfigEdit | None, platform: str
) -> ConfigDocument:
    """Unpacks the tar as an image's only layer and returns the image's config.

    Raises:
        ArchiveRefused: the tar is malformed, unsafe or too large.
        InvalidReference: the platform is not valid.
    """
    target = parse_platform(platform)
    empty = ImageConfig(env=(DEFAULT_PATH,), os=target.os, architecture=target.architecture, variant=target.variant)
    config = configure(empty) if configure else empty
    if isinstance(tar, Path):
        with tar.open("rb") as file:
            layer = layers.unpack_rootfs(file, limits=limits)
    else:
        layer = layers.unpack_rootfs(tar, limits=limits)
    created = timestamp()
    history = (HistoryEntry(created_by="orch image import", empty_layer=False, created=created),)
    return ConfigDocument(config, (layer.diff_id,), history, created)
