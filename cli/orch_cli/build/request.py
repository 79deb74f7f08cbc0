"""What shall be built, as the command line or a stack file says it."""

from __future__ import annotations

import os

from orch_cli.errors import CliError
from orch_model.build.session import DOCKERFILE_BYTES_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


#: Begins the name of an image where a folder could stand (as for docker buildx).
IMAGE = "docker-image://"

#: Values for ARG; labels; the stage to stop at; of RUN without --network; refused unless it is the node's own; do every
#: step again, or those of some stages; images whose steps need not be done again; ask registries for images that are
#: there; addresses by name for /etc/hosts; the size of /dev/shm; pairs of resource limits; "security.insecure".
OPTIONS = frozenset(
    (
        "build_args", "labels", "target", "network", "platform", "no_cache", "no_cache_stages", "cache_from", "pull",
        "hosts", "shm_bytes", "ulimits", "allow",
    )
)  # fmt: skip


def is_remote(context: str) -> bool:
    """Whether a build context is a URL instead of a folder."""
    return context.startswith(("http://", "https://", "git://", "ssh://", "git@", "github.com/"))


class Build:
    """An image to build: a folder, and what its Dockerfile is given.

    Args:
        context: an absolute folder or a Git URL; empty: there is none, and COPY has nothing to take.
        image: its name; empty: it gets none.
        tags: further names.
        always: build it even if a node has it.
        dockerfile: its path, absolute or within the Git context; empty: ``Dockerfile`` in the folder.
        inline: its text, where it is no file.
        secrets: what RUN --mount=type=secret mounts, by id.
        agents: agent sockets or key files for RUN --mount=type=ssh, by id; empty: SSH_AUTH_SOCK.
        named: what FROM and ``from=`` mean by these names: folders, and images as ``docker-image://NAME``.
        options: what is told to the node as it is: see `OPTIONS`.
    """

    def __init__(
        self,
        context: str,
        *,
        image: str = "",
        tags: Sequence[str] = (),
        always: bool = False,
        dockerfile: str = "",
        inline: str = "",
        secrets: Mapping[str, bytes] | None = None,
        agents: Mapping[str, str] | None = None,
        named: Mapping[str, str] | None = None,
        **options: object,
    ) -> None:
        assert options.keys() <= OPTIONS, "only what nodes know"
        self.context = context
        self.image = image
        self.tags = tags
        self.always = always
        self.dockerfile = dockerfile
        self.inline = inline
        self.secrets = secrets or {}
        self.agents = agents or {}
        self.named = named or {}
        self.options = {name: value for name, value in options.items() if value}

    @property
    def dockerfile_path(self) -> str:
        """Where the Dockerfile is, or would be if it were no text."""
        return self.dockerfile or os.path.join(self.context, "Dockerfile")

    @property
    def folders(self) -> dict[str, str]:
        """The further folders, by name."""
        return {name: value for name, value in self.named.items() if not value.startswith(IMAGE)}

    def wish(self, *, progress: bool) -> dict[str, object]:
        """What the node is told, but for the folders.

        Raises:
            CliError: the Dockerfile cannot be read.
        """
        wish: dict[str, object] = {
            "names": [name for name in (self.image, *self.tags) if name],
            "file": "" if self.inline else _short(self.dockerfile_path, self.context),
            "dockerfile": self.inline or read_text(self.dockerfile_path, "name the Dockerfile with --file, or add one"),
            "progress": progress,
            **self.options,
        }
        images = {name: value[len(IMAGE) :] for name, value in self.named.items() if value.startswith(IMAGE)}
        if images:
            wish["images"] = images
        if self.agents:
            wish["ssh"] = list(self.agents)
        if self.secrets:
            from base64 import b64encode

            wish["secrets"] = {name: b64encode(value).decode() for name, value in self.secrets.items()}
        return wish


def _short(path: str, folder: str) -> str:
    return os.path.relpath(path, folder) if path.startswith(f"{folder}/") else path


def read_text(path: str, advice: str) -> str:
    """A Dockerfile's text.

    Raises:
        CliError: it cannot be read, or is none.
    """
    return check_text(read_bytes(path, DOCKERFILE_BYTES_MAX, advice), path)


def check_text(data: bytes, name: str) -> str:
    """The text of bytes that shall be a Dockerfile.

    Raises:
        CliError: they are empty, or no UTF-8.
    """
    if not data.strip():
        raise CliError(f"cannot build with {name}", "it is empty", "write a Dockerfile that begins with FROM")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise CliError(f"cannot build with {name}", str(error), "write the Dockerfile in UTF-8") from error


def read_bytes(path: str, most: int, advice: str) -> bytes:
    """A whole file of at most so many bytes.

    Raises:
        CliError: it cannot be read, or is larger.
    """
    try:
        with open(path, "rb") as stream:
            data = stream.read(most + 1)
    except OSError as error:
        raise CliError(f"cannot read {path}", error.strerror or str(error), advice) from error
    if len(data) > most:
        raise CliError(f"cannot use {path}", f"it is larger than {most} bytes", "name a smaller file")
    return data
