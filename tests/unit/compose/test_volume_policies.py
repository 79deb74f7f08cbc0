"""``x-orch.snapshots`` and ``x-orch.standby`` on volumes."""

import pytest

from orch_manager.stacks.changes import field_changes
from orch_model.x_orch_settings import ignored_labels
from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS
from support.compose.loading import load, problems


def file(volume: str) -> str:
    return f"services: {{db: {{image: db, volumes: ['data:/d']}}}}\nvolumes:\n  data: {{{volume}}}"


@pytest.mark.parametrize("name", ["name: data", "name: 'data-{{.Task.Slot}}'"])
@pytest.mark.parametrize(
    "volume",
    [
        "x-orch: {standby: 5m, snapshots: btrfs}",
        "labels: {orch.standby: 5m, orch.snapshots: btrfs}",
        "x-orch: {standby: 5m}, labels: {orch.standby: 1h, orch.snapshots: btrfs}",
    ],
)
def test_each_spelling_sets_only_the_policies(name: str, volume: str) -> None:
    """The services stay the same, so nothing restarts."""
    spec = load(file(f"{name}, {volume}")).spec
    assert [(each.standby_ms, each.snapshots) for each in spec.volumes] == [(300_000, SNAPSHOT_METHOD_BTRFS)]
    assert spec.services == load(file(name)).spec.services


def test_off_outranks_a_label() -> None:
    """An override file can remove a policy."""
    assert load(file("x-orch: {standby: off, snapshots: off}, labels: {orch.standby: 1m}")).spec == load(file("")).spec


@pytest.mark.parametrize(
    ("volume", "message"),
    [
        ("x-orch: {standby: 30s}", "at least 1m"),
        ("labels: {orch.standby: 59s}", "at least 1m"),
        ("x-orch: {standby: 0s}", '"off"'),
        ("x-orch: {standby: 0}", '"off"'),
        ("labels: {orch.standby: ''}", "duration"),
        ("x-orch: {standby: true}", '"1m"'),
        ("x-orch: {standby: often}", "a duration needs"),
        ("x-orch: {snapshots: zfs}", "btrfs"),
        ("x-orch: {standby: 1m}, driver_opts: {o: bind, device: /x}", "driver_opts cannot have a standby"),
        ("x-orch: {snapshots: btrfs}, name: 'd-{{.Node.ID}}'", "only one placeholder"),
    ],
)
def test_mistakes_are_refused_with_their_line(volume: str, message: str) -> None:
    """No mistake leaves a volume without a standby in silence."""
    (problem,) = problems(file(volume))
    assert problem.startswith("a.yml:3: volumes.data")
    assert message in problem


def test_a_plan_uses_the_words_of_the_file() -> None:
    """It shows what changes."""
    old, new = (load(file(each)).spec.volumes[0] for each in ("", "x-orch: {standby: 1m, snapshots: btrfs}"))
    changes = {change.path: change.new_value for change in field_changes(old, new)}
    assert changes == {"x-orch.standby": "1m", "x-orch.snapshots": "btrfs"}


def test_a_misspelt_label_is_warned_of() -> None:
    """The volume would have no standby. Docker's clients send its labels with each mount."""
    text = "orch.stanby has no effect on a volume: write orch.standby"
    loaded = load(file("labels: {orch.stanby: 5m, orch.snapshots: btrfs, orch.team: a, standby: b}"))
    (warning,) = loaded.warnings
    assert text in str(warning)
    assert list(ignored_labels(loaded.spec.services[0])) == [text]
