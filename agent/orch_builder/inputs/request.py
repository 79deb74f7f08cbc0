"""Validates the build request that a client sends."""

import base64
import binascii
import ipaddress
import re
from dataclasses import dataclass
from typing import Any

from orch_builder.containers.runner import BuildNetwork, RunSettings
from orch_builder.errors import BuildError
from orch_images.registry.credentials import Credentials, Login
from orch_model.builds import session as protocol
from orch_model.limits import ULIMITS

_HOST_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,252})\Z")

_NUMBER_MAX = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class ContextListing:
    """A client's directory: its owner, its path on the client, and its entries."""

    owner: str
    directory: str
    entries: object


class BuildRequestReader:
    """Typed access to a build request. Missing fields read as empty, and fields of the wrong type raise BuildError.

    Args:
        values: the decoded JSON request.

    Raises:
        BuildError: the client uses a different protocol version.
    """

    def __init__(self, values: object) -> None:
        if not isinstance(values, dict) or values.get("version") != protocol.VERSION:
            raise BuildError(
                "the client uses a different version of the build protocol than this node; use matching versions "
                "of orch"
            )
        self._values: dict[str, Any] = values

    def text(self, name: str) -> str:
        """Returns a string field."""
        return _text(self._values, name)

    def flag(self, name: str) -> bool:
        """Returns a boolean field."""
        return self._values.get(name) is True

    def table(self, name: str) -> dict[str, Any]:
        """Returns an object field."""
        value = self._values.get(name, {})
        if not isinstance(value, dict):
            raise _malformed(name)
        return value

    def strings(self, name: str) -> tuple[str, ...]:
        """Returns a field that is a list of strings."""
        value = self._values.get(name, [])
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            raise _malformed(name)
        return tuple(value)

    def pairs(self, name: str) -> dict[str, str]:
        """Returns a field that maps strings to strings."""
        value = self.table(name)
        if not all(isinstance(item, str) for item in value.values()):
            raise _malformed(name)
        return value

    def secrets(self) -> dict[str, bytes]:
        """Returns the secrets, by ID."""
        try:
            return {name: base64.b64decode(text, validate=True) for name, text in self.pairs("secrets").items()}
        except binascii.Error as error:
            raise _malformed("secrets") from error

    def login(self, registry: str) -> Login | None:
        """Returns the client's credentials for a registry, if it has sent any."""
        match self.table("logins").get(registry):
            case [str(username), str(password), str(identity_token)]:
                return Login(registry, Credentials(username, password, identity_token))
        return None

    def listing(self, name: str) -> ContextListing:
        """Returns the listing of a named context, or of the main context if `name` is empty."""
        listing = self.table("folders").get(name) if name else self.table("context")
        if not isinstance(listing, dict):
            raise _malformed("folders")
        return ContextListing(_text(listing, "owner"), _text(listing, "folder"), listing.get("entries"))

    def run_settings(
        self, *, is_privileged_allowed: bool, is_host_network_allowed: bool = False, network: BuildNetwork | None = None
    ) -> RunSettings:
        """Returns the settings for all RUN steps."""
        gateway = network.host_gateway if network and self.text("network") != "host" else "127.0.0.1"
        hosts = {
            name: gateway if address == "host-gateway" else address for name, address in self.pairs("hosts").items()
        }
        for name, address in hosts.items():
            try:
                ipaddress.ip_address(address)
            except ValueError as error:
                raise BuildError(
                    f"{address!r} is not a valid address for the host {name}; write NAME:ADDRESS"
                ) from error
            if not _HOST_NAME.match(name):
                raise BuildError(f"{name!r} is not a valid host name; write NAME:ADDRESS")
        shm_bytes = self._values.get("shm_bytes")
        if shm_bytes is not None and not (type(shm_bytes) is int and 0 < shm_bytes <= _NUMBER_MAX):
            raise _malformed("shm_bytes")
        return RunSettings(
            network=self.text("network") or "default",
            own_network=network,
            may_use_host_network=is_host_network_allowed,
            hosts=hosts,
            shm_bytes=shm_bytes,
            ulimits={name: _limits(name, pair) for name, pair in self.table("ulimits").items()},
            may_be_insecure=is_privileged_allowed and "security.insecure" in self.strings("allow"),
        )


def _limits(name: str, pair: object) -> tuple[int, int]:
    if name not in ULIMITS:
        raise BuildError(f"{name} is not a valid resource limit; choose one of {', '.join(sorted(ULIMITS))}")
    if not isinstance(pair, list) or len(pair) != 2 or not all(type(value) is int and value >= -1 for value in pair):
        raise BuildError(f"the resource limit {name} is malformed; write {name}=SOFT or {name}=SOFT:HARD")
    soft, hard = pair
    if hard != -1 and not 0 <= soft <= hard:
        raise BuildError(f"the resource limit {name} has a soft limit above the hard one; write {name}=SOFT:HARD")
    return soft, hard


def _text(values: dict[str, Any], name: str) -> str:
    value = values.get(name, "")
    if not isinstance(value, str):
        raise _malformed(name)
    return value


def _malformed(name: str) -> BuildError:
    return BuildError(
        f"the field {name} of the build request is malformed; check that the client and the node have the same version"
    )
