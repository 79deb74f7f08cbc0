"""The errors of a node's volumes."""

from orch_support.errors import AdvisedError


class VolumeError(AdvisedError):
    """The base class of volume errors. Raised directly when a volume cannot be mounted or populated."""


class VolumeNotFound(VolumeError):
    """Raised when there is no volume of that name on this node."""


class VolumeInUse(VolumeError):
    """Raised on an attempt to remove a volume that a task has mounted, or that must be kept."""


class InvalidVolumeName(VolumeError):
    """Raised when a volume name is not valid."""


class NoSpace(VolumeError):
    """Raised when writing a volume's data would leave less free disk space than the node must keep in reserve."""


class PauseTooLong(VolumeError):
    """Raised when a volume's tasks were thawed before its snapshot was complete."""
