"""Checks that a stored state or a new manager has a compatible version, so that callers need no schema versions."""

from orch_consensus.errors import StateUnsupported
from orch_manager.upgrade import versions
from orch_model.compatibility import is_newer
from orch_proto.objects_pb2 import Cluster
from orch_proto.version import VERSION
from orch_rpc.errors import FailedPrecondition


def stamp(cluster: Cluster) -> None:
    """Sets the current schema version in the Cluster object, for a new cluster or during a schema migration."""
    cluster.schema_version = versions.SCHEMA_VERSION


def check_schema(version: int) -> None:
    """Checks that the store can load a snapshot or a log entry with this schema version. 0 means an empty state.

    Raises:
        StateUnsupported: the state is too old or too new.
    """
    if version > versions.SCHEMA_VERSION:
        raise StateUnsupported(
            f"the state has schema version {version} from a later orch release, which orch {VERSION} cannot read",
            "install that release on this host, for example with its `orch node upgrade`",
        )
    if 0 < version < versions.OLDEST_LOADABLE_SCHEMA:
        raise StateUnsupported(
            f"the state contains data from orch 0.1.0, which orch {VERSION} cannot read; nothing was changed",
            "install orch 0.2.0 on all managers and start or restore the cluster with it; then take a new backup with "
            "its `orch cluster backup`, and restore that backup with `orch cluster restore` of this version",
        )


def check_manager_version(version: str, what: str) -> None:
    """Checks that a node's orch version is recent enough for the node to become a manager.

    Raises:
        FailedPrecondition: the node could not read the state's current schema.
    """
    if is_newer(versions.SCHEMA_RELEASE, version):
        raise FailedPrecondition(
            what,
            f"a manager of this cluster needs orch {versions.SCHEMA_RELEASE} or later, "
            f"and it runs {version or 'an older one'}",
            "upgrade it first: `orch node upgrade` for a node of the cluster, or `orch node add` for a new host",
        )
