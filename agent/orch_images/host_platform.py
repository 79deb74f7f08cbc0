"""Detects this node's platform and determines which platforms satisfy an image request."""

import functools
import os
import re
from collections.abc import Sequence
from pathlib import Path

from orch_images.errors import InvalidReference
from orch_images.model import ImageConfig
from orch_kernel.private_root import outside
from orch_model.images.platforms import PORTABLE, ImagePlatform, normal_architecture, requested_platform

#: The flags in /proc/cpuinfo that each CPU variant requires beyond the previous variant (x86-64 psABI,
#: "Micro-architecture levels"; Linux, elf_hwcaps.rst).
_LEVELS = {
    "amd64": {
        "v2": "cx16 lahf_lm popcnt pni sse4_1 sse4_2 ssse3",
        "v3": "avx avx2 bmi1 bmi2 f16c fma abm movbe xsave",
        "v4": "avx512f avx512bw avx512cd avx512dq avx512vl",
    },
    "arm64": {"v8.1": "atomics asimdrdm crc32", "v8.2": "dcpop", "v9": "sve2"},
}
_FLAGS = re.compile(r"^(?:flags|Features)\s*:(.*)", re.MULTILINE)


def detect(machine: str, cpuinfo: str) -> ImagePlatform:
    """Returns the best platform that a CPU supports, from `uname -m` and the text of /proc/cpuinfo."""
    match = _FLAGS.search(cpuinfo)
    flags = set(match[1].split()) if match else set()
    best = ""
    for variant, needed in _LEVELS.get(normal_architecture(machine), {}).items():
        if not flags.issuperset(needed.split()):
            break
        best = variant
    return ImagePlatform.of("linux", machine, best)


@functools.cache
def host_platform() -> ImagePlatform:
    """Returns the best platform that this node's CPU supports."""
    return detect(os.uname().machine, outside(Path("/proc/cpuinfo").read_bytes).decode(errors="replace"))


def parse_platform(text: str = "") -> ImagePlatform:
    """Parses a `--platform` value. An empty value means this node's platform, without optional CPU features.

    Raises:
        InvalidReference: the text is not a platform.
    """
    try:
        return requested_platform(text, os.uname().machine)
    except ValueError as error:
        raise InvalidReference(str(error)) from error


def accepted_platforms(requested: str = "") -> tuple[ImagePlatform, ...]:
    """Returns the image platforms that are acceptable for a requested platform, best first.

    These are the requested platform and its older variants. An empty request accepts everything that this node can run,
    and `PORTABLE` only what needs no optional CPU features.

    Raises:
        InvalidReference: the request is not a platform.
    """
    if requested == PORTABLE:
        return parse_platform().runnable()
    return parse_platform(requested).with_older_variants() if requested else host_platform().runnable()


def is_accepted(config: ImageConfig, accepted: Sequence[ImagePlatform]) -> bool:
    """Returns whether an image's OS and architecture match one of the `accepted` platforms.

    CPU variants are ignored, because many image configs omit them.
    """
    found = ImagePlatform.of(config.os, config.architecture)
    return any(found.os == item.os and found.architecture in ("", item.architecture) for item in accepted)
