"""Volume drivers and the ``type``, ``device`` and ``o`` options of the local driver.

The options are those of Docker's local driver (``docker volume create``, "Driver-specific options").
"""

import posixpath
import re
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Final

from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount

LOCAL: Final = "local"
LOCAL_OPTIONS: Final = ("type", "device", "o")
NETWORK_TYPES: Final = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph"})
DISK_TYPES: Final = frozenset(
    {"btrfs", "erofs", "exfat", "ext2", "ext3", "ext4", "f2fs", "iso9660", "ntfs3", "squashfs", "udf", "vfat", "xfs"}
)
#: Shown in place of a password.
REDACTED: Final = "(hidden)"
#: Anonymous volume names start with this prefix, followed by the task ID.
ANONYMOUS_PREFIX: Final = "anon-"
#: The name prefix of a volume that keeps the files of a container which the cluster no longer knows.
ORPHAN_PREFIX: Final = "orphan-"
#: The prefixes of the names that nodes choose for the data of any stack, and that therefore belong to no team.
RESERVED_PREFIXES: Final = (ANONYMOUS_PREFIX, ORPHAN_PREFIX)
#: The label of a volume that a user created without a name, as in Docker.
ANONYMOUS_LABEL: Final = "com.docker.volume.anonymous"
_SECRET_NAME: Final = re.compile(r"pass|secret|token|key", re.IGNORECASE)
#: One mount option. CIFS writes a comma inside a password as two commas.
_OPTION: Final = re.compile(r"[^,](?:,,|[^,])*")
#: The syntax of a volume's name. As in Docker, it may end with punctuation.
VOLUME_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}\Z")


@dataclass(frozen=True, slots=True)
class FileSystem:
    """A file system that backs a volume, described by the arguments to mount(8)."""

    type: str
    device: str
    #: The mount options, which may contain passwords.
    options: tuple[str, ...] = field(default=(), repr=False)

    @staticmethod
    def parse(options: Mapping[str, str]) -> FileSystem:
        """Parses the local volume driver's options ``type``, ``device`` and ``o`` into a file system to mount."""
        kind, device, text = (options.get(name, "") for name in LOCAL_OPTIONS)
        words = _OPTION.findall(text) if kind in ("cifs", "smb3") else filter(None, text.split(","))
        return FileSystem(kind, posixpath.normpath(device) if kind in DISK_TYPES else device, tuple(words))

    @property
    def is_bind(self) -> bool:
        """Whether the options ask for a bind mount of a directory on the node. The kernel then ignores the type."""
        return "bind" in self.options or "rbind" in self.options


def is_local_driver(name: str) -> bool:
    """Returns whether a volume driver's name means the built-in local driver, rather than a plugin."""
    return name in ("", "default", LOCAL)


def missing_plugin(container: ContainerSpec) -> str:
    """Returns the first volume driver of a container that would need a plugin, or an empty string."""
    names = (mount.volume.driver.name for mount in container.mounts)
    return next((name for name in names if not is_local_driver(name)), "")


def file_system_of(mount: Mount) -> FileSystem | None:
    """Returns the file system, such as an NFS export, that a volume mount's driver options describe.

    The result is None for a plain local volume, a plugin's volume or another type of mount.
    """
    driver = mount.volume.driver
    if mount.type == MOUNT_TYPE_VOLUME and driver.options and is_local_driver(driver.name):
        return FileSystem.parse(driver.options)
    return None


def stores_data_on_node(mount: Mount) -> bool:
    """Returns whether a mount is a named volume whose data persists on one node only."""
    is_named_volume = mount.type == MOUNT_TYPE_VOLUME and mount.source
    if not is_named_volume or not is_local_driver(mount.volume.driver.name):
        return False
    file_system = file_system_of(mount)
    return file_system is None or file_system.type not in {*NETWORK_TYPES, "tmpfs"}


def options_problem(options: Mapping[str, str]) -> str:
    """Returns why the local driver cannot mount a file system with these options, or an empty string."""
    for name in ("type", "device"):
        if not options.get(name):
            return f"the option {name} is missing"
    if any("\0" in value for value in options.values()):
        return "an option contains a NUL character"
    if REDACTED in options.get("o", ""):
        return f"the option o contains {REDACTED} instead of the password"
    return "a directory of the node needs a bind mount" if FileSystem.parse(options).is_bind else ""


def redact(options: MutableMapping[str, str]) -> None:
    """Replaces the passwords in driver options, in place."""
    for name, value in list(options.items()):
        options[name] = REDACTED if _SECRET_NAME.search(name) else _OPTION.sub(_redact_option, value)


def _redact_option(match: re.Match[str]) -> str:
    name, equals, value = match[0].partition("=")
    # mount.cifs(8) also takes "username=name%password". An empty option joins its neighbours: "rw,,password=x".
    is_secret = _SECRET_NAME.search(match[0].rpartition("=")[0]) or (name.startswith("user") and "%" in value)
    return f"{name}={REDACTED}" if equals and is_secret else match[0]
