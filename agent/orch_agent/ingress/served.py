"""Answers a client that waits until this node serves some routes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cryptography import x509

from orch_model.ingress.digest import routes_digest
from orch_proto.objects_pb2 import HostCertificate
from orch_proto.types_pb2 import Route


def served_digest(routes: Iterable[Route], certificates: Mapping[str, HostCertificate]) -> str:
    """Returns the digest of routes with the certificates of their hosts."""

    def expiry_unix_ms(host: str) -> int:
        if host not in certificates:
            return 0
        return int(x509.load_pem_x509_certificate(certificates[host].pem).not_valid_after_utc.timestamp()) * 1000

    return routes_digest(routes, expiry_unix_ms)
