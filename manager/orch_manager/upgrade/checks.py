"""Checks that a stored state or a new manager has a compatible version, so that callers need no schema versions."""

from orch_consensus.errors import StateUnsupported
from orch_manager.upgrade import versions
from orch_manager.upgrade.steps.first_format import derive_keys
from orch_manager.upgrade.steps.revisions import derive_revisions
from orch_model.compatibility import is_newer
from orch_proto.objects_pb2 import Cluster, Service
from orch_proto.version import VERSION
from orch_rpc.errors import FailedPrecondition


def stamp(cluster: Cluster) -> None:
    """Sets the current schema version in the Cluster object, for a new cluster or during a schema migration."""
    cluster.schema_version = versions.SCHEMA_VERSION


def load_schema(version: int, item: Cluster | Service | None) -> None:
    """The store's `SchemaHook`. It refuses a later schema, and completes the objects of schema 1.

    Raises:
        StateUnsupported: the state is from a later release.
    """
    if version > versions.SCHEMA_VERSION:
        raise StateUnsupported(
            f"the state has schema version {version} from a later orch release, which orch {VERSION} cannot read",
            "install that release on this host, for example with its `orch node upgrade`",
        )
    if version == 1 and isinstance(item, Cluster):
        derive_keys(item)
    elif version == 1 and isinstance(item, Service):
        derive_revisions(item)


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
