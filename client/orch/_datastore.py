"""The choice of an etcd cluster for the managers' state."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

from orch_proto.datastore_pb2 import DatastoreSpec

FilePath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class ExternalDatastore:
    """An etcd cluster that holds the state in place of the managers' own disks.

    The files are PEM files on the manager's host. Relative paths start at the current directory.
    """

    #: The client URLs of etcd's members, as a list or separated by commas.
    endpoints: Sequence[str]
    #: The CA of etcd's server certificates. By default, the system's CAs are trusted.
    ca_file: FilePath = ""
    #: The manager's client certificate, if etcd requires one.
    cert_file: FilePath = ""
    #: The key of that certificate.
    key_file: FilePath = ""
    #: What all of this cluster's keys start with. The default is ``/orch/``.
    prefix: str = ""
    #: Whether orch compacts etcd's history. Turn it off if etcd has other users and its owner compacts it.
    #: None means on, or for a migration from etcd, as before.
    compaction: bool | None = None
    #: Whether to replace another cluster's state at the prefix. This is refused while one of its managers is running.
    overwrite: bool = False

    def to_spec(self) -> DatastoreSpec:
        """Returns the message for a request, with absolute paths."""
        endpoints = self.endpoints.split(",") if isinstance(self.endpoints, str) else self.endpoints
        return DatastoreSpec(
            endpoints=[endpoint.strip() for endpoint in endpoints],
            prefix=self.prefix,
            ca_file=absolute_path(self.ca_file),
            cert_file=absolute_path(self.cert_file),
            key_file=absolute_path(self.key_file),
            skip_compaction=self.compaction is False,
        )


def absolute_path(path: FilePath) -> str:
    """Returns the absolute form of a path, or an empty string for none. Links are kept: renewals often change them."""
    return os.path.abspath(path) if path else ""
