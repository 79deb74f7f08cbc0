"""Attaches preallocated files to loop devices, with the ioctls from include/uapi/linux/loop.h.

fstrim(8) would punch holes into such a file, so discards are disabled on its loop device. That setting stays on the
device after the file is detached. So these devices use their own range of numbers, and are removed once they are
unused. All functions block, and raise OSError on failure.
"""

import errno
import os
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final

if sys.platform != "win32":  # The client imports the playground, and so this module, on every platform.
    import fcntl

CONTROL: Final = Path("/dev/loop-control")
#: The numbers of orch's loop devices. They are high because the kernel hands out the lowest free numbers to others, and
#: are valid even with 256 partitions for each device.
_NUMBERS: Final = range(3072, 4096)
_ATTEMPTS: Final = 32
_SYSFS: Final = Path("/sys/block")

_GET_STATUS64: Final = 0x4C05
_SET_CAPACITY: Final = 0x4C07
_CONFIGURE: Final = 0x4C0A
_ADD: Final = 0x4C80
_REMOVE: Final = 0x4C81
_CONFIG: Final = struct.Struct("=II52xI240x")  # descriptor, block size, flags
_AUTOCLEAR: Final = 4
_DIRECT_IO: Final = 16
#: Direct I/O needs blocks that are at least as large as the disk's.
_BLOCK_BYTES: Final = 4096


@contextmanager
def attached(file: Path) -> Iterator[Path]:
    """Attaches a file to a loop device, or finds the device that it already has, and yields the device's path.

    The kernel detaches the file once the block has ended and the device is no longer mounted.
    """
    # Reuse an existing device: a container may still use a file system that the host has unmounted, and mounting it
    # through a second device would corrupt it.
    device, descriptor = _open_existing(file) or _attach(file)
    try:
        if _number(device.name) in _NUMBERS:
            (_SYSFS / device.name / "queue/discard_max_bytes").write_text("0")
        yield device
    finally:
        os.close(descriptor)


def is_attached(file: Path) -> bool:
    """Returns whether a file is attached to a loop device."""
    existing = _open_existing(file)
    if existing:
        os.close(existing[1])
    return existing is not None


def update_size(file: Path) -> None:
    """Resizes a file's loop device to the file's current size. Does nothing if the file is not attached."""
    if existing := _open_existing(file):
        try:
            fcntl.ioctl(existing[1], _SET_CAPACITY)
        finally:
            os.close(existing[1])


def remove_unused() -> None:
    """Removes the loop devices that `attached` has created, and to which no file is attached any more."""
    for entry in _SYSFS.glob("loop*"):
        if _number(entry.name) in _NUMBERS and not (entry / "loop").exists():
            with suppress(OSError), CONTROL.open("rb") as control:  # The kernel refuses if the device is in use again.
                fcntl.ioctl(control, _REMOVE, _number(entry.name))


def _number(name: str) -> int:
    return int(name.removeprefix("loop"))


def _open_existing(file: Path) -> tuple[Path, int] | None:
    wanted = file.stat()
    for entry in _SYSFS.glob("loop*"):
        device = Path("/dev", entry.name)
        try:
            # Compare only the file's name, because the rest of the path depends on the mount namespace of the process
            # that attached it.
            if os.fsencode(file.name) not in (entry / "loop/backing_file").read_bytes():
                continue
            descriptor = os.open(device, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENXIO, errno.ENODEV):  # No file is attached to this device.
                continue
            raise
        status = bytearray(232)
        with suppress(OSError):  # The file may have been detached meanwhile.
            fcntl.ioctl(descriptor, _GET_STATUS64, status)
        if struct.unpack_from("=QQ", status) == (wanted.st_dev, wanted.st_ino):
            return device, descriptor
        os.close(descriptor)
    return None


def _attach(file: Path) -> tuple[Path, int]:
    remove_unused()
    with file.open("r+b") as backing, CONTROL.open("rb") as control:
        config = _CONFIG.pack(backing.fileno(), _BLOCK_BYTES, _AUTOCLEAR | _DIRECT_IO)
        free = (number for number in _NUMBERS if not (_SYSFS / f"loop{number}").exists())
        for number in islice(free, _ATTEMPTS):
            device = Path(f"/dev/loop{number}")
            try:
                fcntl.ioctl(control, _ADD, number)
                return device, _configure(device, config)
            except OSError as error:
                # Another process has this number, or has taken or removed the new device.
                if error.errno not in (errno.EEXIST, errno.EBUSY, errno.ENXIO, errno.ENOENT):
                    raise
    remove_unused()
    raise OSError("no new loop device appears in /dev")


def _configure(device: Path, config: bytes) -> int:
    descriptor = os.open(device, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _CONFIGURE, config)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
