"""Creates an image from a container's image and its changes."""

import hashlib
import io
from dataclasses import replace

from orch_images import digests, reference
from orch_images.limits import DEFAULT_UNPACK_LIMITS
from orch_images.model import ConfigDocument, HistoryEntry, ImageConfig, ImageInfo, timestamp, write_config
from orch_images.store import ImageStore


def commit(
    store: ImageStore, parent: ImageInfo, tar: io.BufferedReader, name: str, *, config: ImageConfig, message: str
) -> ImageInfo:
    """Adds a layer to `parent`, and returns the new image. Its name may be empty.

    Raises:
        ArchiveRefused: the layer is too large.
        InvalidReference, NotPermitted: the name is malformed or out of scope.
    """
    names = store.permitted((reference.parse(name),) if name else ())
    diff_ids = (*parent.diff_ids, f"sha256:{hashlib.file_digest(tar, 'sha256').hexdigest()}")
    *parents, chain_id = digests.chain_ids(diff_ids)
    tar.seek(0)
    step = HistoryEntry(" ".join(config.command), empty_layer=False, created=timestamp(), comment=message)
    with store.ingesting():
        store.layers.unpack(tar, diff_id=diff_ids[-1], chain_id=chain_id, parents=parents, limits=DEFAULT_UNPACK_LIMITS)
        history = store.document(parent).history
        if not history:
            # Steps are matched to layers by position, so the new step needs a blank one for each layer below it.
            history = (HistoryEntry("", empty_layer=False),) * len(parents)
        document = ConfigDocument(config, diff_ids, (*history, step), step.created, parent.id)
        info = store.register(write_config(document), references=names)
    for each in names:
        store.announce("tag", info, each)
    return info


def overridden(base: ImageConfig, new: ImageConfig) -> ImageConfig:
    """Returns `base` with the settings that `new` has. As in Docker, an entrypoint discards the command."""
    env_by_name = {entry.partition("=")[0]: entry for entry in (*base.env, *new.env)}
    return replace(
        base,
        env=tuple(env_by_name.values()),
        entrypoint=base.entrypoint if new.entrypoint is None else new.entrypoint,
        cmd=new.cmd if new.cmd or new.entrypoint else base.cmd,
        user=new.user or base.user,
        working_dir=new.working_dir or base.working_dir,
        exposed_ports=tuple(sorted({*base.exposed_ports, *new.exposed_ports})),
        volumes=tuple(sorted({*base.volumes, *new.volumes})),
        labels={**base.labels, **new.labels},
        stop_signal=new.stop_signal or base.stop_signal,
        healthcheck=new.healthcheck or base.healthcheck,
        author=new.author,
    )
