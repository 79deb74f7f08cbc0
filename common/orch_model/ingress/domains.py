"""The domains that administrators grant to stack prefixes (docs/routes.md)."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.access.stack_prefix import prefix_covers
from orch_model.ingress.syntax import is_wildcard
from orch_proto.specs_pb2 import DomainGrant


def domain_covers(domain: str, host: str) -> bool:
    """Returns whether a host is the domain, or is at any depth below a domain that starts with ``*.``."""
    return host.endswith(domain[1:]) if is_wildcard(domain) else host == domain


def is_granted(grants: Iterable[DomainGrant], owner: str, host: str) -> bool:
    """Returns whether a stack, or a service outside any stack, has been granted a host."""
    return any(prefix_covers(grant.prefix, owner) and domain_covers(grant.domain, host) for grant in grants)
