"""Tests for bootstrapping a cluster."""

import random
from pathlib import Path

import pytest

from orch_consensus.datastore import Member, Observer
from orch_consensus.errors import AlreadyInitialised
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, is_initialised, open_storage
from support.raft.simulated_disk import PowerLossError, SimulatedDisk

DIRECTORY = Path("/state/raft")
MEMBER = Member(77, "node-1", "192.0.2.7:2377")


def test_bootstrap_is_atomic() -> None:
    """After a power loss, the bootstrap is either complete or can be repeated."""
    for at in range(1, 60):
        disk = SimulatedDisk(power_loss_at=at)
        try:
            bootstrap_cluster(DIRECTORY, MEMBER, files=disk)
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(10):
            after = disk.after_power_loss(random.Random(f"{at} {seed}"))
            assert is_initialised(DIRECTORY, after) or not done
            if is_initialised(DIRECTORY, after):
                with pytest.raises(AlreadyInitialised):
                    bootstrap_cluster(DIRECTORY, MEMBER, files=after)
            else:
                bootstrap_cluster(DIRECTORY, MEMBER, files=after)
            storage, recovered = open_storage(DIRECTORY, files=after, options=RaftOptions(), observer=Observer())
            assert recovered.snapshot.membership.members == (MEMBER,)
            assert recovered.snapshot.index == 1
            assert recovered.state is None
            assert recovered.log.entries == ()
            storage.close()
        if done:
            return
    pytest.fail("the bootstrap never completed")
