"""Backups in the cluster's events."""

import pytest

from orch_manager.events.derivation import EventDeriver
from orch_manager.store.changes import Action, Event
from orch_model.events import describe_event
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.objects_pb2 import Cluster, StoreChanges


@pytest.mark.parametrize(
    ("repository", "team", "reason"), [("volumes/shop_db", "shop", "why"), ("images", "", "the images")]
)
def test_a_failure_is_explained_only_to_its_team(repository: str, team: str, reason: str) -> None:
    """Every team reads the cluster's own events."""
    failed = BackupRecord(id=repository, failure={"why": "why"})
    change = Event(BackupRecord, repository, Action.UPDATED, BackupRecord(id=repository), failed, 1)
    (event,) = EventDeriver([Cluster(teams={"shop": {"name": "shop"}})]).derive(1, [(StoreChanges(), [change])])
    assert (event.team, describe_event(event)) == (team, f"has a failed backup: {reason}")
