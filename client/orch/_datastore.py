"""Defines the settings with which a cluster stores its state in an external etcd."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from orch_proto.datastore_pb2 import DatastoreSpec

type FilePath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class ExternalDatastore:
    """The settings of an etcd cluster that stores the cluster's state, instead of the embedded datastore.

    The files are PEM files on the manager's host. Relative paths are resolved against the current directory.
    """

    #: The client URLs of etcd's members, as a list or separated by commas.
    endpoints: Sequence[str]
    #: The CA of etcd's server certificates. By default, the system's CAs are trusted.
    ca_file: FilePath = ""
    #: The manager's client certificate, if etcd requires one.
    cert_file: FilePath = ""
    #: The private key of the client certificate.
    key_file: FilePath = ""
    #: The prefix of all of this cluster's keys in etcd. The default is ``/orch/``.
    prefix: str = ""
    #: Whether orch compacts etcd's history. Turn this off if etcd is shared with other applications and its operator
    #: compacts it. None means on, except that a migration from etcd keeps the current setting.
    compaction: bool | None = None
    #: Whether to overwrite another cluster's state at the prefix. This is refused while a manager of that cluster is
    #: running.
    overwrite: bool = False

    def to_spec(self) -> DatastoreSpec:
        """Returns these settings as a `DatastoreSpec` message for a request, with the file paths made absolute."""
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
    """Returns the absolute form of a path, or an empty string if the path is empty.

    Symlinks are not resolved, because certificate renewals often point them to new files.
    """
    return os.path.abspath(path) if path else ""
