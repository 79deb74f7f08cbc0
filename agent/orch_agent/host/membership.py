"""Which cluster this node is in: one small file, replaced as a whole."""

from __future__ import annotations

import json
import secrets
from dataclasses import asdict, dataclass
from pathlib import Path

from orch_model.support.state_files import remove_file, write_file
from orch_rpc.addresses import parse_address
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_rpc.identity import RESTORE_OR_LEAVE, IdentityStore

_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
ID_LENGTH = 25


def new_id() -> str:
    """An identifier as Swarm's look: 25 characters of base 36."""
    return "".join(secrets.choice(_ALPHABET) for _ in range(ID_LENGTH))


@dataclass(frozen=True, slots=True)
class NodeMembership:
    """The node's place in a cluster. What it may be there, its certificate says."""

    #: Of this node.
    node_id: str
    #: Of the cluster.
    cluster_id: str
    #: ``host:port`` where other managers and agents reach this node's manager, if it is one.
    advertise_address: str
    #: ``host:port`` where that one listens.
    listen_address: str
    #: Address for traffic between tasks.
    data_path_address: str
    #: ``host:port`` of the managers known when it was last written; at least one.
    managers: tuple[str, ...]

    @property
    def host(self) -> str:
        """The address by which other nodes know this host."""
        return parse_address(self.advertise_address).host


class NodeStateFile:
    """Reads and writes the membership below the state folder."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "node.json"

    def load(self) -> NodeMembership | None:
        """The membership, or None for a node that is in no cluster.

        Raises:
            FailedPrecondition: the file is damaged.
        """
        try:
            fields = json.loads(self._path.read_bytes())
            membership = NodeMembership(**{**fields, "managers": tuple(str(each) for each in fields["managers"])})
            parse_address(membership.advertise_address)
        except FileNotFoundError:
            return None
        except (OSError, TypeError, ValueError, KeyError, AttributeError, InvalidArgument) as error:
            raise FailedPrecondition(
                f"cannot read {self._path}", f"it is damaged ({error})", RESTORE_OR_LEAVE
            ) from error
        return membership

    def load_verified(self, identities: IdentityStore) -> NodeMembership | None:
        """Like `load`, but also raises FailedPrecondition if a member's certificate is missing or damaged."""
        membership = self.load()
        if membership is not None and identities.load() is None:
            raise FailedPrecondition(f"cannot read {identities.directory}", "it is missing", RESTORE_OR_LEAVE)
        return membership

    def set_manager_state_aside(self) -> list[str]:
        """Renames the manager's state, which may be the cluster's only copy. Returns notes for the user."""
        manager = self._path.with_name("manager")
        if not manager.exists():
            return []
        kept = manager.rename(f"{manager}-{new_id()}")
        return [f"the manager's state was moved to {kept}"]

    def save(self, membership: NodeMembership) -> None:
        """Writes the membership so that it survives power loss."""
        write_file(self._path, json.dumps(asdict(membership)).encode())

    def forget(self) -> None:
        """The node is in no cluster any more."""
        remove_file(self._path)
