"""How a manager process comes by its state: found a cluster, join one, go on alone, or just go on."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from pathlib import Path

from orch_manager.bootstrap import read_founding_objects
from orch_manager.control.unlocking import parse_key
from orch_manager.process import EngineMaker
from orch_model.support import logs
from orch_proto.objects_pb2 import StoreChanges
from orch_raft.driver import ReplicatedEngine
from orch_raft.engine import ConsensusEngine, Member, Observer, StateMachine
from orch_raft.recovery import force_new_cluster
from orch_raft.storage import bootstrap_cluster, check_unlock_key, is_initialised, is_locked, prepare_joiner
from orch_raft.transport.interface import Transport

_log = logs.get("manager")


@dataclass(frozen=True, slots=True)
class StartupOptions:
    """What orchd says about it."""

    #: Folder of the log and the snapshots.
    state_dir: Path
    #: This node.
    node_id: str
    #: ``host:port`` where other managers reach this one; empty: nowhere.
    address: str = ""
    #: File with the first objects of a new cluster.
    bootstrap: Path | None = None
    #: Whether a cluster is to be joined.
    join: bool = False
    #: The state that is there goes on as a cluster of one manager.
    force_new_cluster: bool = False
    #: May hold the key of a locked cluster; removed once it was read.
    unlock_key_file: Path | None = None


@dataclass(frozen=True, slots=True)
class PreparedState:
    """What the process goes on with."""

    #: The consensus engine over the state.
    make_engine: EngineMaker
    #: First objects of a new cluster, to be written unless they are there.
    founding: StoreChanges | None = None
    #: What the state was opened with.
    unlock_key: bytes | None = None


async def begin(beginning: StartupOptions, transport: Transport | None) -> PreparedState:
    """Prepares the state folder. What was prepared before, and cut short, is taken up.

    Args:
        beginning: what orchd says.
        transport: to the other managers.

    Raises:
        StorageError: the folder cannot be used as it is.
        OrchError: what is to begin with cannot be read.
    """
    return await asyncio.to_thread(_begin, beginning, transport)


def _begin(beginning: StartupOptions, transport: Transport | None) -> PreparedState:
    folder = beginning.state_dir
    unlock_key = _unlock_key(beginning.unlock_key_file)
    is_new = not is_initialised(folder)
    founding = _founding_objects(beginning.bootstrap, is_new=is_new)
    if is_new and founding is not None:
        bootstrap_cluster(folder, _own_member(beginning))
    elif is_new and beginning.join:
        prepare_joiner(folder, _new_raft_id())
    elif not is_new and is_locked(folder):
        check_unlock_key(folder, unlock_key or b"")
    elif not is_new:
        unlock_key = None  # nothing is sealed: the key was for a state that is no more
    if beginning.force_new_cluster and not is_new:
        removed = force_new_cluster(folder, unlock_key=unlock_key)
        _log.warning("goes on as the only manager", removed=[member.node_id for member in removed])

    def make_engine(machine: StateMachine, observer: Observer) -> ConsensusEngine:
        return ReplicatedEngine(folder, machine, transport=transport, observer=observer, unlock_key=unlock_key)

    return PreparedState(make_engine, founding, unlock_key)


def _new_raft_id() -> int:
    return random.SystemRandom().getrandbits(63) or 1


def _own_member(beginning: StartupOptions) -> Member:
    return Member(raft_id=_new_raft_id(), node_id=beginning.node_id, address=beginning.address)


def _founding_objects(bootstrap: Path | None, *, is_new: bool) -> StoreChanges | None:
    # A manager that is started again gets the same arguments; orchd has removed the file once the cluster was made.
    if bootstrap is None or not (is_new or bootstrap.exists()):
        return None
    return read_founding_objects(bootstrap)


def _unlock_key(file: Path | None) -> bytes | None:
    """The key that orchd left in a file; the file does not outlive its being read.

    Raises:
        InvalidArgument: what is in it is no key.
    """
    if file is None or not file.exists():
        return None
    try:
        text = file.read_text(encoding="utf-8")
    finally:
        file.unlink(missing_ok=True)
    return parse_key(text)
