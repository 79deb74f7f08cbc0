"""Tells images that came from a registry apart from images that were built or loaded on a node."""

from orch_proto.node_pb2 import ImageSummary


def is_in_no_registry(image: ImageSummary) -> bool:
    """Returns whether an inspected image was built or loaded from an archive, rather than pulled.

    Having a digest does not prove that an image is in a registry, because an archive can supply a digest too.
    """
    return bool(image.loaded_origins) or not any("@" in name for name in image.references)
