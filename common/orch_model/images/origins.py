"""Where an image comes from."""

from orch_proto.node_pb2 import ImageSummary


def is_in_no_registry(image: ImageSummary) -> bool:
    """Returns whether an inspected image was built or loaded. An archive can give it a digest, too."""
    return bool(image.loaded_origins) or not any("@" in name for name in image.references)
