"""Looks up the route certificate issuer's stored keys and DNS zones, and finds the zone that covers a host."""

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
#: A special value for a zone's DNS provider: the zone has none, and each ACME challenge name in it is a CNAME into
#: another zone.
CNAME_ONLY: Final = "cname"


def issuer_keys(reader: StoreReader) -> IssuerKeys:
    """Returns the stored keys and DNS zones of the route certificate issuer, or an empty object if there are none."""
    return reader.get(IssuerKeys, KEYS_ID) or IssuerKeys(id=KEYS_ID)


def default_directory() -> str:
    """Returns the ACME directory URL to use if the cluster has not configured one.

    An environment variable can override the built-in default.
    """
    return os.environ.get(ACME_DIRECTORY_VARIABLE) or ACME_DIRECTORY


def challenge_name(host: str) -> str:
    """Returns the DNS name at which the ACME CA looks for a host's DNS-01 TXT record.

    That name may be a DNS zone of its own.
    """
    return CHALLENGE_PREFIX + host.removeprefix("*.")


def zone_of(name: str, zones: Container[str]) -> str:
    """Returns the most specific of the DNS zones that contains a name, or an empty string if none does."""
    while name and name not in zones:
        name = name.partition(".")[2]
    return name


def lacks_zone(reader: StoreReader, host: str) -> bool:
    """Returns whether a wildcard host cannot get a certificate because its DNS zone is not configured.

    An ACME order for a wildcard needs DNS-01, and so the zone. Hosts that the local CA signs for need no zone.
    """
    if not is_wildcard(host) or is_local_host(host) or zone_of(challenge_name(host), issuer_keys(reader).dns_zones):
        return False
    return (ingress_config(reader).acme_directory or default_directory()) != ACME_OFF


def zone_advice(name: str) -> str:
    """Returns advice for an error message, with the command that adds the DNS zone for a host name."""
    return (
        f"an admin can add it with orch dns-zone create {name.removeprefix('*.')} --provider PROVIDER --env-file FILE"
    )
