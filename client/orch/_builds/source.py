"""Defines `BuildSource`, the interface through which a build gets files and credentials from its client.

See decision 106.
"""

from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from dataclasses import dataclass

from orch_proto.node_pb2 import RegistryLogin


@dataclass(frozen=True, slots=True)
class BuildListing:
    """A list of the files in a build context, from which the node requests those that it has not cached."""

    #: The files, directories and symlinks, with each directory before its contents. Every entry starts with a path, a
    #: mode as in `stat`, and an mtime in nanoseconds. A symlink adds its target. A regular file adds its size, ctime
    #: and inode. The node reuses its cached copy of a file while all of these values are unchanged, unless the ctime is
    #: 0.
    entries: Sequence[Sequence[str | int]] = ()
    #: The name by which messages refer to the context, usually its path on the client.
    directory: str = ""
    #: A secret that identifies the client. Together with `directory`, it is the key under which the node caches the
    #: context. If it is empty, nothing is cached.
    owner: str = ""


class BuildSource:
    """A base class that supplies a build with its Dockerfile, contexts, secrets, SSH agents and registry logins.

    The base class supplies none of these, so override the methods for the inputs that you have. The main build context
    has the empty string as its name. A multi-platform build requests every input again for each platform. If a method
    raises an `OrchError`, the build fails.
    """

    #: Whether the source may have secrets, SSH agents or logins. If it is False, the node does not ask for any.
    has_credentials = False

    async def dockerfile(self) -> tuple[str, str] | None:
        """Returns the Dockerfile's name and text.

        None means that the node reads the Dockerfile from the main context, which it gets as an archive or a URL
        instead of a listing.
        """
        return None

    async def listing(self, _context: str, _paths: Sequence[str] | None, /) -> BuildListing | None:
        """Returns the listing of the build context with the given name.

        The second argument gives the only paths or patterns that the build reads, so the listing may omit everything
        else. An empty sequence means that the build reads nothing, and None that it may read anything.

        Returns:
            The listing, or None to make the node fetch the context's URL. If the main context has neither a listing nor
                a URL, it is read from `archive`.
        """
        return None

    def files(self, _context: str, _positions: Sequence[int], /) -> AsyncGenerator[bytes]:
        """Yields the content of the regular files that the node requests from a build context.

        The files are given by their indexes in the context's latest listing. An empty chunk marks the end of each file.
        The method is called once for each listing, even if the node needs no files.
        """
        raise NotImplementedError

    def archive(self) -> AsyncGenerator[bytes]:
        """Yields the main context as a tar archive, which may be compressed."""
        raise NotImplementedError

    async def secret(self, _name: str, /) -> bytes | None:
        """Returns the content of the build secret with the given ID, or None if there is no such secret."""
        return None

    async def login(self, _registry: str, /) -> RegistryLogin | None:
        """Returns the client's login for a registry, or None. It takes precedence over the cluster's login."""
        return None

    async def has_agent(self, _name: str, /) -> bool:
        """Returns whether the source has an SSH agent with the given ID."""
        return False

    def agent(self, _name: str, _requests: AsyncIterable[bytes], /) -> AsyncGenerator[bytes]:
        """Connects to the SSH agent with the given ID, sends it a build step's requests and yields its replies."""
        raise NotImplementedError
