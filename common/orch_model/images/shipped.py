"""The layout of the images that hold a stack's shipped files and directories. See decision 124."""

from typing import Final

from orch_proto.types_pb2 import Mount

#: The top-level directory that marks a layer as shipped content. Its only entry is the shipped file or directory, which
#: is named after the stack. The mark is in the layer because anyone can write another image that lists the same layer.
SHIPPED_DIRECTORY: Final = ".orch-shipped"
#: The error for a team that tries to use shipped content in any other way than through the stack's own services.
PRIVATE_IMAGE: Final = (
    "the image holds files that a deploy has shipped, which only the services of that stack may mount; "
    "use another image"
)


def shipped_subpath(stack: str) -> str:
    """Returns the path of the shipped file or directory in one of a stack's shipped images."""
    return f"{SHIPPED_DIRECTORY}/{stack}"


def is_shipped(mount: Mount) -> bool:
    """Returns whether a mount is of an image that a deploy has made from a relative mount."""
    return mount.image.subpath.startswith(f"{SHIPPED_DIRECTORY}/")
