"""Validates the build request that a client sends."""

import ipaddress
import re
from typing import Annotated

import msgspec

from orch_builder.containers.runner import BuildNetwork, RunSettings
from orch_builder.errors import BuildError
from orch_model.builds import session as protocol
from orch_model.limits import ULIMITS

_HOST_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,252})\Z")
_Size = Annotated[int, msgspec.Meta(gt=0, le=(1 << 63) - 1)]
_UNLIMITED = -1


class ContextListing(msgspec.Struct, frozen=True):
    """A client's description of a directory that it offers as a build context: its path and its files."""

    #: A secret of the client that is part of the directory's cache key on the node. If it is empty, nothing is cached.
    client_secret: str = msgspec.field(default="", name="owner")
    #: The directory's path on the client.
    directory: str = msgspec.field(default="", name="folder")
    #: The directory's files, subdirectories and symlinks, as received. `ReceivedContext.compare` validates them unless
    #: they equal the cached listing.
    entries: object = None


class BuildRequest(msgspec.Struct, frozen=True):
    """The request with which a client starts a build: the Dockerfile, the contexts and the options.

    `Builder.build` and `RunSettings` explain the options. Unknown fields are ignored.
    """

    names: tuple[str, ...] = ()
    #: The Dockerfile's name and its text. If the text is empty, the Dockerfile is read from the main context.
    file: str = ""
    dockerfile: str = ""
    classic: bool = False
    #: Whether the main context is fetched from `url` or, if that is empty, uploaded as an archive. Otherwise `context`
    #: lists it. `classic` implies this.
    archive: bool = False
    url: str = ""
    context: ContextListing = ContextListing()
    #: The named contexts by name, in three fields: directories, images and URLs.
    folders: dict[str, ContextListing] = {}
    images: dict[str, str] = {}
    urls: dict[str, str] = {}
    #: Whether the listings have only the paths that the Dockerfile itself reads, rather than the whole contexts.
    is_partial: bool = False
    progress: bool = False

    build_args: dict[str, str] = {}
    labels: dict[str, str] = {}
    target: str = ""
    platform: str = ""
    no_cache: bool = False
    no_cache_stages: tuple[str, ...] = ()
    cache_from: tuple[str, ...] = ()
    previous_images: tuple[str, ...] = ()
    pull: bool = False

    #: The names under which `Publisher` pushes the image (`push`) and the shared cache (`cache_to`).
    push: tuple[str, ...] = ()
    cache_to: tuple[str, ...] = ()
    #: For one platform's run of a multi-platform build: the manifests that earlier runs have pushed, by name, and
    #: whether this run is the last. See `orch_model.builds.spec.PlatformRun`.
    earlier: dict[str, list[object]] = {}
    is_last: bool = True

    #: Whether the client answers questions about its secrets, registry logins and SSH agents.
    has_credentials: bool = False

    network: str = ""
    hosts: dict[str, str] = {}
    shm_bytes: _Size | None = None
    ulimits: dict[str, tuple[int, int]] = {}
    allow: tuple[str, ...] = ()

    def run_settings(
        self, *, is_privileged_allowed: bool, is_host_network_allowed: bool = False, network: BuildNetwork | None = None
    ) -> RunSettings:
        """Returns the settings that apply to all RUN steps, given what the node allows this build.

        Raises:
            BuildError: an extra host or a ulimit is invalid.
        """
        gateway = network.host_gateway if network and self.network != "host" else "127.0.0.1"
        hosts = {name: gateway if address == "host-gateway" else address for name, address in self.hosts.items()}
        for name, address in hosts.items():
            _check_host(name, address)
        for name, (soft, hard) in self.ulimits.items():
            _check_ulimit(name, soft, hard)
        return RunSettings(
            network=self.network or "default",
            own_network=network,
            may_use_host_network=is_host_network_allowed,
            hosts=hosts,
            shm_bytes=self.shm_bytes,
            ulimits=self.ulimits,
            may_be_insecure=is_privileged_allowed and "security.insecure" in self.allow,
        )


def read_request(values: object) -> BuildRequest:
    """Converts the decoded JSON of a client's request into a `BuildRequest`.

    Raises:
        BuildError: the client uses another version of the protocol, or a field has the wrong type.
    """
    if not isinstance(values, dict) or values.get("version") != protocol.VERSION:
        raise BuildError(
            "the client uses a different version of the build protocol than this node; use matching versions of orch"
        )
    try:
        return msgspec.convert(values, BuildRequest)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise BuildError(
            f"the build request is malformed ({error}); check that the client and the node have the same version"
        ) from error


def _check_host(name: str, address: str) -> None:
    try:
        ipaddress.ip_address(address)
    except ValueError as error:
        raise BuildError(f"{address!r} is not a valid address for the host {name}; write NAME:ADDRESS") from error
    if not _HOST_NAME.match(name):
        raise BuildError(f"{name!r} is not a valid host name; write NAME:ADDRESS")


def _check_ulimit(name: str, soft: int, hard: int) -> None:
    if name not in ULIMITS:
        raise BuildError(f"{name} is not a valid resource limit; choose one of {', '.join(sorted(ULIMITS))}")
    if min(soft, hard) < _UNLIMITED:
        raise BuildError(f"the resource limit {name} is malformed; write {name}=SOFT or {name}=SOFT:HARD")
    if hard != _UNLIMITED and not 0 <= soft <= hard:
        raise BuildError(f"the resource limit {name} has a soft limit above the hard one; write {name}=SOFT:HARD")
