"""Validates the settings of a cluster, both when a node creates it and when a manager updates it."""

import re
import ssl
from collections.abc import Iterator
from typing import Final

from orch_model.ingress.proxies import proxy_problems
from orch_model.network.addressing import port_problem
from orch_model.services.constraints import ConstraintSyntaxError, parse
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig

#: The value of the ACME directory setting that disables ACME, so that the local CA signs for all hosts.
ACME_OFF: Final = "off"
#: The environment variable of a manager that overrides the default ACME directory.
ACME_DIRECTORY_VARIABLE: Final = "ORCH_ACME_DIRECTORY"
EXTERNAL_ACCOUNT_ADVICE: Final = "copy the key ID and the HMAC key from your account at the CA"
#: The environment variable for orchd's --local-clients. A playground sets it to admit the machine that it runs on.
LOCAL_CLIENTS_VARIABLE: Final = "ORCHD_LOCAL_CLIENTS"


def _is_certificate_bundle(pem: bytes) -> bool:
    """Returns whether PEM data contains valid certificates and no private key.

    A key is refused because all users can read the cluster's settings.
    """
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem.decode("ascii", "ignore"))
    except ssl.SSLError, ValueError:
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
    """Yields an error message for each invalid ingress or data-path setting of the cluster.

    A setting of 0 selects the default, and is valid.
    """
    yield from _ingress_problems(spec.ingress)
    if problem := port_problem(spec.network.data_path_port):
        yield problem


def external_account_problem(key_id: str, hmac_key: str) -> str:
    """Returns why the key ID or HMAC key of an ACME external account binding is invalid, or an empty string.

    The message never quotes either value. Leaving both empty is valid.
    """
    if not key_id and not hmac_key:
        return ""
    if not re.fullmatch(r"[!-~]+", key_id):
        return "the external account's key ID is not valid"
    key = hmac_key.strip().rstrip("=")
    if not re.fullmatch(r"[-+/\w]{16,}", key, re.ASCII) or len(key) % 4 == 1:
        return "the external account's key is too short, or is not in Base64"
    return ""
