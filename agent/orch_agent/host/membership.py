"""Stores the node's cluster membership in a small file that is replaced atomically."""

from pathlib import Path

import msgspec

from orch_model.ids import new_id
from orch_rpc.addresses import parse_address
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_rpc.identity import RESTORE_OR_LEAVE, IdentityStore
from orch_support.state_files import remove_file, write_file


class NodeMembership(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The saved record of a node's cluster membership: its IDs, its addresses and the known managers.

    The node's role is not stored here, because it comes from the certificate.
    """

    #: This node's ID.
    node_id: str
    #: The cluster's ID.
    cluster_id: str
    #: The ``host:port`` at which other nodes reach this node's manager, if it runs one.
    advertise_address: str
    #: The ``host:port`` on which the manager listens.
    listen_address: str
    #: The address for overlay traffic.
    data_path_address: str
    #: The ``host:port`` of each last known manager. Never empty.
    managers: tuple[str, ...]
    #: The path of this node's client certificate for etcd. If empty, the certificate and key are at the same paths as
    #: on the other managers.
    datastore_cert_file: str = ""
    datastore_key_file: str = ""
    #: The name by which the cluster knows this node. Empty until its first session.
    hostname: str = ""

    @property
    def host(self) -> str:
        """The host part of the advertise address."""
        return parse_address(self.advertise_address).host


class NodeStateFile:
    """Reads and writes the membership file in the state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "node.json"

    def load(self) -> NodeMembership | None:
        """Returns the membership, or None if the node is not in a cluster.

        Raises:
            FailedPrecondition: the file is damaged.
        """
        try:
            membership = msgspec.json.decode(self._path.read_bytes(), type=NodeMembership)
            parse_address(membership.advertise_address)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, msgspec.DecodeError, InvalidArgument) as error:
            raise FailedPrecondition(
                f"cannot read {self._path}", f"it is damaged ({error})", RESTORE_OR_LEAVE
            ) from error
        return membership

    def load_verified(self, identities: IdentityStore) -> NodeMembership | None:
        """Loads the membership and checks that the node also has a certificate. Returns None if it is not in a cluster.

        Raises:
            FailedPrecondition: the membership file is damaged, or the certificate is missing or damaged.
        """
        membership = self.load()
        if membership is not None and identities.load() is None:
            raise FailedPrecondition(f"cannot read {identities.directory}", "it is missing", RESTORE_OR_LEAVE)
        return membership

    def archive_manager_state(self) -> list[str]:
        """Moves the manager's state directory aside under a unique name, and returns a note that tells the user where.

        The state is not deleted, because it may be the cluster's only copy. Returns no note if there is no such
        directory.
        """
        manager = self._path.with_name("manager")
        if not manager.exists():
            return []
        archive = manager.rename(f"{manager}-{new_id()}")
        return [f"the manager's state was moved to {archive}"]

    def save(self, membership: NodeMembership) -> None:
        """Writes the membership so that it survives power loss."""
        write_file(self._path, msgspec.json.encode(membership))

    def forget(self) -> None:
        """Deletes the membership."""
        remove_file(self._path)
