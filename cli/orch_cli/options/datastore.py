"""The options that choose where the managers keep the cluster's state."""

import argparse
from typing import Final

import orch
from orch_cli.errors import UsageError

EMBEDDED: Final = "embedded"
_ETCD_OPTIONS: Final = ("ca-file", "cert-file", "key-file", "prefix", "compaction", "overwrite")


def add_datastore(parser: argparse.ArgumentParser, *, required: bool = False) -> None:
    """Adds ``--datastore`` and the ``--datastore-*`` options for etcd, which `datastore` reads."""
    parser.add_argument(
        "--datastore",
        required=required,
        default=EMBEDDED,
        metavar="URL,...",
        help=f"etcd endpoints that keep the state, or {EMBEDDED} for the managers' own disks"
        + ("" if required else " (default)"),
    )
    parser.add_argument(
        "--datastore-ca-file",
        default="",
        metavar="FILE",
        help="CA of etcd's server certificates (default: the system's CAs)",
    )
    add_client_certificate(parser)
    parser.add_argument(
        "--datastore-prefix",
        default="",
        metavar="PREFIX",
        help="prefix of the cluster's keys in etcd (default: /orch/)",
    )
    parser.add_argument(
        "--datastore-compaction", choices=("on", "off"), help="whether orch compacts etcd's history (default: on)"
    )
    parser.add_argument(
        "--datastore-overwrite",
        action="store_true",
        help="overwrite the state of a former cluster at the prefix; refused while one of its managers runs",
    )


def add_client_certificate(parser: argparse.ArgumentParser) -> None:
    """Adds the options for the client certificate and key with which this node authenticates to etcd."""
    parser.add_argument("--datastore-cert-file", default="", metavar="FILE", help="client certificate for etcd")
    parser.add_argument("--datastore-key-file", default="", metavar="FILE", help="key of the client certificate")


def datastore(arguments: argparse.Namespace) -> orch.ExternalDatastore | None:
    """Returns the etcd settings from the ``--datastore*`` options, or None for the embedded datastore.

    Raises:
        UsageError: an option for etcd was given without endpoints.
    """
    if arguments.datastore != EMBEDDED:
        return orch.ExternalDatastore(
            arguments.datastore,
            ca_file=arguments.datastore_ca_file,
            cert_file=arguments.datastore_cert_file,
            key_file=arguments.datastore_key_file,
            prefix=arguments.datastore_prefix,
            compaction={"on": True, "off": False}.get(arguments.datastore_compaction),
            overwrite=arguments.datastore_overwrite,
        )
    for option in _ETCD_OPTIONS:
        if getattr(arguments, f"datastore-{option}".replace("-", "_")):
            raise UsageError(
                f"cannot use --datastore-{option}", "it applies only to etcd", "name etcd's endpoints with --datastore"
            )
    return None
