"""The issuer's stored keys, and which hosts its DNS zones cover."""

from __future__ import annotations

import os
from collections.abc import Container
from typing import Final

from orch_manager.state.routes import ingress_config
from orch_manager.store.tables import StoreReader
from orch_model.cluster_settings import ACME_DIRECTORY_VARIABLE, ACME_OFF
from orch_model.ingress.syntax import CHALLENGE_PREFIX, is_local_host, is_wildcard
from orch_proto.defaults import ACME_DIRECTORY
from orch_proto.objects_pb2 import IssuerKeys

#: The ID of the only `IssuerKeys` object.
KEYS_ID: Final = "issuer-keys"
#: In place of a provider: each challenge in the zone has a CNAME into another zone.
CNAME_ONLY: Final = "cname"


def issuer_keys(reader: StoreReader) -> IssuerKeys:
    """Returns the stored keys, which are empty at first."""
    return reader.get(IssuerKeys, KEYS_ID) or IssuerKeys(id=KEYS_ID)


def default_directory() -> str:
    """Returns the ACME directory of a cluster that names none."""
    return os.environ.get(ACME_DIRECTORY_VARIABLE) or ACME_DIRECTORY


def challenge_name(host: str) -> str:
    """Returns the name at which the CA looks for a host's TXT record. It may be a zone of its own."""
    return CHALLENGE_PREFIX + host.removeprefix("*.")


def zone_of(name: str, zones: Container[str]) -> str:
    """Returns the longest zone that a name is in, or an empty string."""
    while name and name not in zones:
        name = name.partition(".")[2]
    return name


def lacks_zone(reader: StoreReader, host: str) -> bool:
    """Returns whether a host is a wildcard for which orch can neither order nor sign a certificate."""
    if not is_wildcard(host) or is_local_host(host) or zone_of(challenge_name(host), issuer_keys(reader).dns_zones):
        return False
    return (ingress_config(reader).acme_directory or default_directory()) != ACME_OFF


def zone_advice(name: str) -> str:
    """Says how to add the zone of a name."""
    return (
        f"an admin can add it with orch dns-zone create {name.removeprefix('*.')} --provider PROVIDER --env-file FILE"
    )
