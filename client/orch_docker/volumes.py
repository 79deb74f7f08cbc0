"""Converts a node's volumes to the JSON of the Docker Engine API."""

from orch_docker.documents import Json, timestamp_ms
from orch_proto.node_pb2 import LocalVolume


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
