"""Creates an image from a container's image and the container's changes, like `docker commit`."""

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
    """Creates and returns an image that consists of `parent` with `tar` as an additional layer.

    The new image is tagged with `name`, unless that is empty. `message` becomes the comment in its history.

    Raises:
        ArchiveRefused: the layer is too large.
        InvalidReference, NotPermitted: the name is malformed, or the caller may not assign it.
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
            # History entries are matched to layers by position, so each lower layer needs a blank entry.
            history = (HistoryEntry("", empty_layer=False),) * len(parents)
        document = ConfigDocument(config, diff_ids, (*history, step), step.created, parent.id)
        info = store.register(write_config(document), references=names)
    for each in names:
        store.announce("tag", info, each)
    return info


def overridden(base: ImageConfig, new: ImageConfig) -> ImageConfig:
    """Merges two image configurations for a commit. Settings that `new` has override those of `base`.

    Environment variables, labels, ports and volumes are combined. As in Docker, a new entrypoint discards the command
    of `base`.
    """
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
