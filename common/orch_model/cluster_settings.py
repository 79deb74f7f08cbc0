"""Validates the settings of a cluster, both when a node creates it and when a manager updates it."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from typing import Final

from orch_model.ingress.proxies import proxy_problems
from orch_model.network.addressing import port_problem
from orch_model.services.constraints import ConstraintSyntaxError, parse
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig

#: In place of an ACME directory: the local CA signs for all hosts.
ACME_OFF: Final = "off"
#: In a manager's environment, it replaces the default directory.
ACME_DIRECTORY_VARIABLE: Final = "ORCH_ACME_DIRECTORY"
EXTERNAL_ACCOUNT_ADVICE: Final = "copy the key ID and the HMAC key from your account at the CA"
#: Sets orchd's --local-clients. A playground names its host there.
LOCAL_CLIENTS_VARIABLE: Final = "ORCHD_LOCAL_CLIENTS"


def _is_certificate_bundle(pem: bytes) -> bool:
    """Returns whether data holds certificates and no key, because all users can read it."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError):
        return False
    return b"PRIVATE KEY" not in pem


def _ingress_problems(config: IngressConfig) -> Iterator[str]:
    if not re.fullmatch(rf"|{ACME_OFF}|https://[-\w.:\[\]]+(/[!-~]*)?", config.acme_directory, re.ASCII):
        yield f"the ACME directory {config.acme_directory!r} is neither an https:// URL nor {ACME_OFF}"
    if config.acme_ca_pem and not _is_certificate_bundle(config.acme_ca_pem):
        yield "the ACME server's CA must be certificates in PEM format, without a key"
    if config.acme_email and not re.fullmatch(r"[-\w.+']+@[-\w]+(\.[-\w]+)+", config.acme_email, re.ASCII):
        yield f"{config.acme_email!r} is not a valid email address"
    yield from proxy_problems(config)
    for text in config.constraints:
        try:
            parse(text)
        except ConstraintSyntaxError as error:
            yield str(error)


def cluster_problems(spec: ClusterSpec) -> Iterator[str]:
    """Yields the problems with the cluster settings. A value of 0 selects the default."""
    yield from _ingress_problems(spec.ingress)
    if problem := port_problem(spec.network.data_path_port):
        yield problem


def external_account_problem(key_id: str, hmac_key: str) -> str:
    """Returns what is wrong with an external account binding, without quoting it. Both parts may be empty."""
    if not key_id and not hmac_key:
        return ""
    if not re.fullmatch(r"[!-~]+", key_id):
        return "the external account's key ID is not valid"
    key = hmac_key.strip().rstrip("=")
    if not re.fullmatch(r"[-+/\w]{16,}", key, re.ASCII) or len(key) % 4 == 1:
        return "the external account's key is too short, or is not in Base64"
    return ""
