"""Validates the settings of an external datastore."""

import re
from urllib.parse import urlsplit

from orch_proto import defaults
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_support.errors import ExplainedError

DEFAULT_PREFIX = "/orch/"
#: The syntax of a key prefix. No component may start with an underscore, as the datastore's own keys do, so one
#: cluster's prefix can lie below another's.
_PREFIX = re.compile(r"(/[A-Za-z0-9][A-Za-z0-9._-]*)+/")
_HOST = re.compile(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*\.?|[0-9a-f:]*:[0-9a-f]*(\.\d{1,3})*")
_WHAT = "cannot use the datastore"


class InvalidDatastore(ExplainedError):  # noqa: N818  # named like the errors of the API
    """The settings of a datastore are not valid."""


def checked_spec(spec: DatastoreSpec) -> DatastoreSpec:
    """Validates the settings for etcd, and returns a copy with the default ports and key prefix filled in.

    Raises:
        InvalidDatastore: an endpoint or the prefix is malformed, or the settings contradict each other.
    """
    checked = DatastoreSpec()
    checked.CopyFrom(spec)
    checked.endpoints[:] = dict.fromkeys(map(_checked_endpoint, spec.endpoints))
    if not 0 < len(checked.endpoints) <= defaults.ETCD_ENDPOINTS:
        raise InvalidDatastore(_WHAT, f"it needs between 1 and {defaults.ETCD_ENDPOINTS} endpoints")
    checked.prefix = f"/{spec.prefix.strip('/')}/" if spec.prefix else DEFAULT_PREFIX
    if not _PREFIX.fullmatch(checked.prefix):
        raise InvalidDatastore(_WHAT, f"{spec.prefix!r} is not a valid prefix", "use a path such as /orch/production/")
    schemes = {urlsplit(endpoint).scheme for endpoint in checked.endpoints}
    files = [path for path in (spec.ca_file, spec.cert_file, spec.key_file) if path]
    if "http" in schemes and (files or "https" in schemes):
        raise InvalidDatastore(_WHAT, "an http:// endpoint does not use TLS", "write https:// for all endpoints")
    if bool(spec.cert_file) != bool(spec.key_file):
        raise InvalidDatastore(
            _WHAT, "a client certificate needs its key", "set both --datastore-cert-file and --datastore-key-file"
        )
    for path in files:
        if not path.startswith("/") or not path.isprintable():
            raise InvalidDatastore(_WHAT, f"{path!r} is not an absolute path")
    return checked


def _checked_endpoint(text: str) -> str:
    try:
        url = urlsplit(text.strip())
        host = url.hostname or ""
        port = url.port or defaults.ETCD_PORT
    except ValueError:
        pass
    else:
        has_extras = url.path.strip("/") or url.query or url.fragment or "@" in url.netloc
        if url.scheme in ("http", "https") and _HOST.fullmatch(host) and not has_extras:
            bracketed = f"[{host}]" if ":" in host else host
            return f"{url.scheme}://{bracketed}:{port}"
    shown = text.rpartition("@")[2]  # keeps a password out of the message
    raise InvalidDatastore(
        _WHAT,
        f"{shown!r} is not a valid endpoint",
        f"write etcd's client URL, as in https://etcd-1:{defaults.ETCD_PORT}",
    )
