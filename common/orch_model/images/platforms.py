"""Platform names and image compatibility between platforms.

Sources: OCI image specification, image-index.md, "Platform Variants"; containerd's normalisation and matching rules.
"""

import re
from dataclasses import dataclass, replace
from typing import Final, override

#: The platform name that requests an image which runs on every CPU of a node's architecture. Builds use it for base
#: images.
PORTABLE = "local"
#: Other names of architectures, with the variant that they imply.
_ALIASES = {
    "x86_64": ("amd64", ""),
    "x86-64": ("amd64", ""),
    "aarch64": ("arm64", ""),
    "i386": ("386", ""),
    "i686": ("386", ""),
    "armhf": ("arm", "v7"),
    "armel": ("arm", "v6"),
    "armv6l": ("arm", "v6"),
    "armv7l": ("arm", "v7"),
    "armv8l": ("arm", "v8"),
}
_ARCHITECTURE = re.compile(r"386|amd64|arm(64)?|loong64|mips(64)?(le)?|ppc64(le)?|riscv64|s390x")
#: The variants of each architecture, oldest first. Each variant can run images for the earlier variants. The baselines
#: amd64/v1 and arm64/v8 are written without a variant.
_VARIANTS = {
    "amd64": ("", "v2", "v3", "v4"),
    "arm": ("v5", "v6", "v7", "v8"),
    "arm64": ("", "v8.1", "v8.2", "v9"),
}
_SYNONYMS = {("amd64", "v1"): "", ("arm64", "v8"): "", ("arm", ""): "v7"}
_32_BIT = {"amd64": ("386", ""), "arm64": ("arm", "v8")}


@dataclass(frozen=True, slots=True)
class ImagePlatform:
    """A normalised image platform, such as linux/arm/v7. Create it with `of` or `parse`."""

    os: str
    architecture: str
    variant: str = ""

    @override
    def __str__(self) -> str:
        return f"{self.os}/{self.architecture}/{self.variant}".rstrip("/")

    @staticmethod
    def of(system: str, architecture: str, variant: str = "") -> ImagePlatform:
        """Returns the normalised platform for the OS, architecture and variant in an index entry or image config."""
        architecture, implied = _ALIASES.get(architecture.lower(), (architecture.lower(), ""))
        variant = f"v{variant}" if variant[:1].isdigit() else variant.lower()
        variant = variant.removesuffix(".0") or implied
        return ImagePlatform(system.lower() or "linux", architecture, _SYNONYMS.get((architecture, variant), variant))

    @staticmethod
    def single(system: str, architecture: str) -> ImagePlatform:
        """Returns the platform of a single-platform image, which no index lists, without a variant.

        Nodes ignore the variant of such an image, because many image configs omit it.
        """
        return replace(ImagePlatform.of(system, architecture), variant="")

    @staticmethod
    def parse(text: str) -> ImagePlatform:
        """Parses `[linux/]ARCHITECTURE[/VARIANT]`.

        Raises:
            ValueError: the text does not name exactly one Linux platform.
        """
        match = re.fullmatch(r"(?:linux/)?([\w-]+)(?:/([\w.]+))?", text.lower())
        if not match or not _ARCHITECTURE.fullmatch(normal_architecture(match[1])):
            raise ValueError(f"{text!r} is not a valid Linux platform; name one, such as linux/386 or linux/arm/v7")
        return ImagePlatform.of("linux", match[1], match[2] or "")

    def with_older_variants(self) -> tuple[ImagePlatform, ...]:
        """Returns this platform and the older variants of its architecture, best first."""
        known = _VARIANTS.get(self.architecture, ("",))
        older = known[: known.index(self.variant)] if self.variant in known else known[:1]
        return (self, *(replace(self, variant=variant) for variant in reversed(older)))

    def runnable(self) -> tuple[ImagePlatform, ...]:
        """Returns all platforms whose images run on this one, best first and 32-bit last."""
        narrow = _32_BIT.get(self.architecture)
        return self.with_older_variants() + (ImagePlatform(self.os, *narrow).with_older_variants() if narrow else ())


def requested_platform(text: str, node_architecture: str) -> ImagePlatform:
    """Returns the platform that a `--platform` value selects on a node.

    The default is the node's own architecture at its baseline variant, without optional CPU features.

    Raises:
        ValueError: the text is not a platform.
    """
    if text.lower() in ("", PORTABLE, "linux"):
        return ImagePlatform.of("linux", node_architecture)
    return ImagePlatform.parse(text)


#: The platform of an image that does not state its platform.
ANY_PLATFORM: Final = ImagePlatform("linux", "")


def normal_architecture(name: str) -> str:
    """Returns the OCI name of an architecture, such as amd64 for x86_64."""
    return _ALIASES.get(name.lower(), (name.lower(), ""))[0]


def can_run(node_architecture: str, image_architecture: str) -> bool:
    """Returns whether a node can run images of an architecture. An image without an architecture runs anywhere."""
    node = normal_architecture(node_architecture)
    narrow, _ = _32_BIT.get(node, ("", ""))
    return normal_architecture(image_architecture) in ("", node, narrow)


def has_variant(node: ImagePlatform, wanted: ImagePlatform) -> bool:
    """Returns whether a node's CPU supports the variant of a wanted platform, such as amd64/v3.

    The caller has checked the architecture with `can_run`. An unknown variant is accepted on every node.
    """
    return wanted.variant not in _VARIANTS.get(wanted.architecture, ()) or wanted in node.runnable()
