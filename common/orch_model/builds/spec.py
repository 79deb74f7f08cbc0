"""The description of an image build, as given by ``orch build`` or a stack file.

``orch build`` imports this module at start-up, so it avoids typing and dataclasses.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

#: Marks a named context as an image instead of a directory, as in docker buildx.
IMAGE = "docker-image://"

#: Options that are sent to the node unchanged. Each corresponds to a flag of ``orch build``.
OPTIONS = frozenset(
    (
        "build_args", "labels", "target", "network", "platform", "no_cache", "no_cache_stages", "cache_from", "pull",
        "hosts", "shm_bytes", "ulimits", "allow",
    )
)  # fmt: skip


def is_remote(context: str) -> bool:
    """Returns whether a build context is a URL instead of a directory."""
    return context.startswith(("http://", "https://", "git://", "ssh://", "git@", "github.com/"))


class Build:
    """An image to build: its context, Dockerfile and options.

    Args:
        context: an absolute path or a Git URL; empty for a build without a context.
        image: the image name; empty for an untagged image.
        tags: additional names.
        always: whether to build the image even if a node already has it.
        dockerfile: an absolute path, or a path in the Git context. Defaults to ``Dockerfile`` in the context.
        inline: the text of the Dockerfile, used instead of a file.
        secrets: data for RUN --mount=type=secret, by ID.
        agents: agent sockets or key files for RUN --mount=type=ssh, by ID. An empty path means SSH_AUTH_SOCK.
        named: named contexts for FROM and ``from=``: directories, or images as ``docker-image://NAME``.
        options: any of `OPTIONS`.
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
        assert options.keys() <= OPTIONS, "unknown build option"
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
        """The path of the Dockerfile. With an inline Dockerfile, the path need not exist."""
        return self.dockerfile or os.path.join(self.context, "Dockerfile")  # noqa: PTH118 -- pathlib is slow to import

    @property
    def directories(self) -> dict[str, str]:
        """The named contexts that are not images."""
        return {name: value for name, value in self.named.items() if not value.startswith(IMAGE)}
