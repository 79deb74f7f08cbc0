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
    """A directory of the client."""

    #: A secret of the client, under which the node caches the directory. If it is empty, nothing is cached.
    owner: str = ""
    #: Its path on the client.
    directory: str = msgspec.field(default="", name="folder")
    #: `ReceivedContext.compare` checks them, unless they equal the cached ones.
    entries: object = None


class BuildRequest(msgspec.Struct, frozen=True):
    """What a client wants built. `Builder.build` and `RunSettings` explain the options. Unknown ones are ignored."""

    names: tuple[str, ...] = ()
    #: The Dockerfile's name and text. Without a text, the file is in the archive.
    file: str = ""
    dockerfile: str = ""
    classic: bool = False
    #: Whether the main context is `url`, or else an uploaded archive, instead of a listing. `classic` implies it.
    archive: bool = False
    url: str = ""
    context: ContextListing = ContextListing()
    #: The named contexts that are directories, images and URLs.
    folders: dict[str, ContextListing] = {}
    images: dict[str, str] = {}
    urls: dict[str, str] = {}
    #: Whether a listing has only the paths that the Dockerfile itself reads.
    is_partial: bool = False
    progress: bool = False

    build_args: dict[str, str] = {}
    labels: dict[str, str] = {}
    target: str = ""
    platform: str = ""
    no_cache: bool = False
    no_cache_stages: tuple[str, ...] = ()
    cache_from: tuple[str, ...] = ()
    pull: bool = False

    #: The names to push the image and the shared cache under. `Publisher` explains them.
    push: tuple[str, ...] = ()
    cache_to: tuple[str, ...] = ()
    #: See `orch_model.builds.spec.PlatformRun`.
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
        """Returns the settings for all RUN steps, or raises BuildError for an invalid one."""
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
    """Checks the decoded JSON of a request.

    Raises:
        BuildError: the client uses another version of the protocol, or a field has the wrong type.
    """
    # A client of 0.2.0 states version 1 if its request uses none of the later fields.
    if not isinstance(values, dict) or values.get("version") not in (1, protocol.VERSION):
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
