"""The settings that attach a macvlan or ipvlan network to a host interface."""

from __future__ import annotations

import re
from dataclasses import dataclass

from orch_network.errors import InvalidRequest
from orch_network.fields import Fields
from orch_network.kernel.sublinks import IPVLAN_MODES, MACVLAN_MODES

_LINK_NAME = re.compile(r"[^\s/:]{1,15}\Z")
_MODES = {"macvlan": MACVLAN_MODES, "ipvlan": IPVLAN_MODES}


@dataclass(frozen=True, slots=True)
class DirectSettings:
    """The driver (``kind``), host interface and mode of a direct network.

    ``parent`` can name a VLAN, as in ``eth0.10``.
    """

    kind: str
    parent: str
    mode: str


def read_direct_settings(value: object, where: str) -> DirectSettings | None:
    """Parses and validates the settings. Returns None for a routed network."""
    if value is None:
        return None
    fields = Fields(value, where)
    settings = DirectSettings(fields.text("kind"), fields.text("parent"), fields.text("mode"))
    fields.done()
    if settings.kind not in _MODES or settings.mode not in _MODES[settings.kind]:
        raise InvalidRequest(f"{where}: unknown driver {settings.kind!r} or mode {settings.mode!r}")
    if not _LINK_NAME.match(settings.parent) or settings.parent in (".", ".."):
        raise InvalidRequest(f"{where}: {settings.parent[:40]!r} is not a valid interface name")
    return settings
