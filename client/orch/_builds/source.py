"""The interface through which a build gets what its client has (decision 106)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from dataclasses import dataclass

from orch_proto.node_pb2 import RegistryLogin


@dataclass(frozen=True, slots=True)
class BuildListing:
    """The entries of a build context, from which the node chooses the files that it lacks."""

    #: Each directory comes before its contents. An entry has a path, a mode as in `stat`, and an mtime in
    #: nanoseconds. A symbolic link adds its target. A regular file adds its size, ctime and inode; the node reuses its
    #: copy while all of these are unchanged, unless the ctime is 0.
    entries: Sequence[Sequence[str | int]] = ()
    #: The context's name in messages.
    directory: str = ""
    #: A secret of the client. The node caches the context under it and `directory`. If it is empty, nothing is cached.
    owner: str = ""


class BuildSource:
    """Supplies the Dockerfile, contexts, secrets, SSH agents and logins of a build.

    This class has none of them: override the methods for what you have. The main context has the empty name.
    A build with several platforms asks for everything again in each run. An `OrchError` fails the build.
    """

    #: Whether there may be secrets, SSH agents or logins. Otherwise the node does not ask for any.
    has_credentials = False

    async def dockerfile(self) -> tuple[str, str] | None:
        """Returns the Dockerfile's name and text, or None if the node finds it in a context that has no listing."""
        return None

    async def listing(self, _context: str, _paths: Sequence[str] | None, /) -> BuildListing | None:
        """Lists a context. Unless the paths are None, the build reads only those paths or patterns, if any.

        None means that the node fetches the context's URL. A main context without a URL comes from `archive`.
        """
        return None

    def files(self, _context: str, _positions: Sequence[int], /) -> AsyncGenerator[bytes]:
        """Yields the content of regular files, given by their positions in the latest listing of a context.

        An empty chunk ends each file. It is called once for each listing, even if no file is needed.
        """
        raise NotImplementedError

    def archive(self) -> AsyncGenerator[bytes]:
        """Yields the main context as a tar archive, which may be compressed."""
        raise NotImplementedError

    async def secret(self, _name: str, /) -> bytes | None:
        """Returns the secret that a step mounts, if there is one with that ID."""
        return None

    async def login(self, _registry: str, /) -> RegistryLogin | None:
        """Returns the credentials for a registry. They take precedence over the cluster's."""
        return None

    async def has_agent(self, _name: str, /) -> bool:
        """Returns whether there is an SSH agent with that ID."""
        return False

    def agent(self, _name: str, _requests: AsyncIterable[bytes], /) -> AsyncGenerator[bytes]:
        """Connects to an SSH agent, sends it the requests and yields what it answers."""
        raise NotImplementedError
