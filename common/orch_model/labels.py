"""Labels shared by the manager and its clients."""

from typing import Final

from orch_proto.objects_pb2 import Config, Secret

#: The image as the stack file names it, as in Docker.
IMAGE_LABEL: Final = "com.docker.stack.image"
#: Marks a secret or config that was replaced by new content. It is kept while it is in use or in its stack's history.
SUPERSEDED_LABEL: Final = "orch.superseded-by"
#: Marks a secret or config that was pruned or removed while tasks still used it.
PRUNED_LABEL: Final = "orch.pruned"
#: The value of `PRUNED_LABEL` for an object that a deploy has pruned, and that is kept for the stack's history.
KEPT_FOR_ROLLBACK: Final = "kept-for-rollback"
#: Marks a secret that holds a shipped file. The value is the file's path in the project, such as ``./nginx.conf``.
SHIPPED_LABEL: Final = "orch.shipped-from"
#: Marks the mount of a volume that replaces a writable relative directory. The value is the path, such as ``./data``.
DIRECTORY_LABEL: Final = "orch.directory"
#: The start of the key of such a volume, such as ``dir.data`` for ``./data``.
DIRECTORY_VOLUME_PREFIX: Final = "dir."
#: Names the stack of an object, as in Docker.
NAMESPACE_LABEL: Final = "com.docker.stack.namespace"


def is_obsolete(item: Secret | Config) -> bool:
    """Returns whether a secret or config is labelled as superseded or pruned.

    The manager garbage-collects such an object once nothing needs it.
    """
    return any(label in item.spec.annotations.labels for label in (SUPERSEDED_LABEL, PRUNED_LABEL))


def is_shipped_file(item: Secret | Config) -> bool:
    """Returns whether a deploy has made a secret from a file that the stack mounts by a relative path."""
    return SHIPPED_LABEL in item.spec.annotations.labels
