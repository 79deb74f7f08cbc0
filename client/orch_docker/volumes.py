"""Volumes in Docker's format."""

from __future__ import annotations

import os
from collections.abc import Mapping

from orch_docker.documents import InvalidDocumentError, Json, timestamp_ms
from orch_model.volumes.drivers import ANONYMOUS_LABEL, is_local_driver
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeCreateCall


def volume_document(volume: LocalVolume) -> Json:
    """Returns a volume as ``docker volume inspect`` shows it."""
    return {
        "CreatedAt": timestamp_ms(volume.created_at_unix_ms),
        "Driver": volume.driver,
        "Labels": dict(volume.labels) or None,
        "Mountpoint": volume.mountpoint,
        "Name": volume.name,
        "Options": dict(volume.options) or None,
        "Scope": "local",
    }


def volume_create_call(name: str, driver: str, labels: Mapping[str, str], options: Mapping[str, str]) -> NodeCall:
    """Returns the call that creates a volume. Without a name, the volume is anonymous and gets a random one.

    Raises:
        InvalidDocumentError: The driver would need a plugin.
    """
    if not is_local_driver(driver):
        raise InvalidDocumentError(f"invalid driver {driver!r}: orch has no volume plugins; use the local driver")
    if not name:
        name, labels = os.urandom(32).hex(), {**labels, ANONYMOUS_LABEL: ""}
    return NodeCall(volume_create=VolumeCreateCall(name=name, labels=labels, options=options))
