"""Merges the etcd settings that the user gives for a migration with a manager's current settings."""

import os

from orch_model.datastore import InvalidDatastore, checked_spec
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.raft_pb2 import MigrationTarget
from orch_rpc.errors import InvalidArgument


def merged_spec(target: MigrationTarget, current: DatastoreSpec, joined_with: tuple[str, str]) -> DatastoreSpec:
    """Returns the settings with which one manager connects to a migration's target datastore.

    They are empty for the embedded datastore.

    Args:
        target: the settings that the user has given.
        current: the manager's present settings, which fill in what the user has left out.
        joined_with: the paths of the client certificate and key with which the node joined. They are used if the
            certificate that the user has named does not exist on this node.

    Raises:
        InvalidArgument: the result is not valid.
    """
    spec = DatastoreSpec()
    if target.spec == spec:
        return spec
    spec.CopyFrom(target.spec)
    spec.prefix = spec.prefix or current.prefix
    if target.keep_compaction:
        spec.skip_compaction = current.skip_compaction
    if all(endpoint.lower().startswith("https:") for endpoint in spec.endpoints):
        if not spec.ca_file:
            spec.ca_file, spec.ca_pem = current.ca_file, current.ca_pem
        if not spec.cert_file and not spec.key_file:
            spec.cert_file, spec.key_file = current.cert_file, current.key_file
        elif all(joined_with) and not os.path.exists(spec.cert_file):  # noqa: PTH110  # never raises
            spec.cert_file, spec.key_file = joined_with
    try:
        return checked_spec(spec)
    except InvalidDatastore as error:
        raise InvalidArgument(error.what, error.why, error.advice) from error
