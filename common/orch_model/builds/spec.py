"""The description of an image build, as given by ``orch build`` or a stack file."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import PurePath
from typing import override

#: Marks a named context as an image instead of a directory, as in docker buildx.
IMAGE = "docker-image://"

#: The fields of `Build` that are sent to the node unchanged.
_OPTIONS = (
    "build_args", "labels", "target", "network", "no_cache", "no_cache_stages", "cache_from", "cache_to", "pull",
    "hosts", "shm_bytes", "ulimits", "allow", "classic", "previous_images",
)  # fmt: skip


def is_remote(context: str) -> bool:
    """Returns whether a build context is a URL instead of a directory."""
    return context.startswith(("http://", "https://", "git://", "ssh://", "git@", "github.com/"))


@dataclass(frozen=True)
class Build:
    """An image to build: its context, Dockerfile and options."""

    #: A directory or a Git URL (``URL[#REF[:DIRECTORY]]``). Empty for a build without a context.
    context: str
    _: KW_ONLY
    #: The image name. Empty for an untagged image.
    image: str = ""
    #: Additional names.
    tags: Sequence[str] = ()
    #: An absolute path, or a path in the context. The default is ``Dockerfile`` in the context.
    dockerfile: str = ""
    #: The text of the Dockerfile, used instead of a file.
    inline: str = ""
    #: Data for ``RUN --mount=type=secret``, by ID.
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    #: Errors that explain why secrets of a stack file are missing from `secrets`. A build with such an error is
    #: refused.
    secret_problems: Sequence[str] = ()
    #: Agent sockets or key files for ``RUN --mount=type=ssh``, by ID. An empty path means ``$SSH_AUTH_SOCK``.
    agents: Mapping[str, str] = field(default_factory=dict)
    #: Named contexts for ``FROM`` and ``from=``: directories, Git URLs, or images as ``docker-image://NAME``.
    named: Mapping[str, str] = field(default_factory=dict)
    #: The values of ``ARG`` instructions.
    build_args: Mapping[str, str] = field(default_factory=dict)
    #: Labels for the image.
    labels: Mapping[str, str] = field(default_factory=dict)
    #: The stage to build. The default is the last one.
    target: str = ""
    #: The network of ``RUN``: ``default``, ``host`` or ``none``.
    network: str = ""
    #: Each is ``OS/ARCH[/VARIANT]``. The default is the node's platform. Several platforms need `push`.
    platforms: Sequence[str] = ()
    #: Whether to push the image under each of its names.
    push: bool = False
    #: Whether to ignore the build cache.
    no_cache: bool = False
    #: The stages that ignore the build cache.
    no_cache_stages: Sequence[str] = ()
    #: The names of shared caches or images whose steps may be reused.
    cache_from: Sequence[str] = ()
    #: The IDs of earlier results of this build, whose steps take precedence over every cache. Missing ones are ignored.
    previous_images: Sequence[str] = ()
    #: The names in a registry under which to write a shared cache with every stage.
    cache_to: Sequence[str] = ()
    #: Whether to check for newer base images.
    pull: bool = False
    #: Addresses by name, for ``/etc/hosts`` during ``RUN``.
    hosts: Mapping[str, str] = field(default_factory=dict)
    #: The size of ``/dev/shm`` during ``RUN``, or 0 for the default.
    shm_bytes: int = 0
    #: Resource limits for ``RUN``, such as ``{"nofile": [soft, hard]}``.
    ulimits: Mapping[str, Sequence[int]] = field(default_factory=dict)
    #: Entitlements. ``security.insecure`` permits ``RUN --security=insecure``, for administrators only.
    allow: Sequence[str] = ()
    #: Whether to number, cache and report steps as Docker's classic builder does.
    classic: bool = False

    @property
    def names(self) -> list[str]:
        """All names of the image."""
        return [name for name in (self.image, *self.tags) if name]

    @property
    def pushed_names(self) -> list[str]:
        """The names under which the image is pushed."""
        return self.names if self.push else []

    @property
    def writes_to_registry(self) -> bool:
        """Whether the build pushes its image or a cache."""
        return self.push or bool(self.cache_to)

    @property
    def options(self) -> dict[str, object]:
        """The build options to send to the node, by name, without those that are unset.

        A node builds one platform at a time.
        """
        options = {name: getattr(self, name) for name in _OPTIONS}
        options |= {"platform": ",".join(self.platforms), "push": self.pushed_names}
        return {name: value for name, value in options.items() if value}

    @property
    def dockerfile_path(self) -> str:
        """The path of the Dockerfile. With an inline Dockerfile, the path need not exist."""
        return self.dockerfile or str(PurePath(self.context, "Dockerfile"))

    @property
    def directories(self) -> dict[str, str]:
        """The named contexts that are directories or Git URLs rather than images, by name."""
        return {name: value for name, value in self.named.items() if not value.startswith(IMAGE)}


#: For each pushed image name, the OCI descriptors of the manifests that its multi-platform index will list.
PushedManifests = Mapping[str, Sequence[object]]


@dataclass(frozen=True, kw_only=True)
class PlatformRun(Build):
    """The build of a single platform of a multi-platform image, which is stored only in a registry.

    Each run pushes its manifest by digest, and the last run writes the index under the image's names.
    """

    #: The manifests that the runs for earlier platforms have pushed.
    earlier: PushedManifests
    #: Whether this is the last platform, whose run pushes the index under each of the image's names.
    is_last: bool

    @property
    @override
    def options(self) -> dict[str, object]:
        """The build options to send to the node, with the results of the earlier platforms and no local names.

        The image gets no names on the node, because those names refer to the multi-platform index in the registry.
        """
        return {**super().options, "names": [], "earlier": self.earlier, "is_last": self.is_last}


@dataclass(frozen=True)
class BuildResult:
    """What a build has produced."""

    #: The image's ID. With several platforms, it is the ID of the last one.
    image_id: str
    #: The digest of the pushed manifest or index. Empty if the image was not pushed.
    digest: str = ""
    #: The manifests pushed so far, which the run for the next platform needs.
    manifests: PushedManifests = field(default_factory=dict, repr=False, compare=False)
    #: The base images that the build used by a local tag, rather than a tag pulled from a registry: their IDs, by tag.
    local_bases: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    #: The name that the node which built the image reports for itself.
    node: str = field(default="", repr=False, compare=False)


def decode_dockerfile(data: bytes) -> str:
    """Decodes a Dockerfile.

    Raises:
        ValueError: it is empty or not valid UTF-8. The arguments are the reason and advice.
    """
    if not data.strip():
        raise ValueError("it is empty", "a Dockerfile needs at least a FROM instruction")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise ValueError(str(error), "save the Dockerfile as UTF-8") from error
