"""Which differences between two service specs are only a matter of spelling."""

import pytest
from google.protobuf import text_format

from orch_manager.admission.equivalence import with_current_spelling
from orch_proto.specs_pb2 import ServiceSpec

BY_ORCH = 'container {image: "web" image_digest: "docker.io/library/web@sha256:1"}'
BY_DOCKER = 'container {image: "web:latest" image_digest: "web@sha256:1"}'
OFFERED = 'placement {platforms {os: "linux"} platforms_from_image: true}'


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (BY_ORCH, BY_DOCKER + OFFERED, True),
        (BY_ORCH, BY_DOCKER.replace("sha256:1", "sha256:2") + OFFERED, False),
        (BY_ORCH, BY_ORCH + 'placement {platforms {os: "linux"}}', False),
        ("", "resources {limits {}} restart {condition: RESTART_CONDITION_ANY}", True),
        ("", "restart {delay_ms: 0}", False),
        ('container {args: ["a", "b"]}', 'container {args: ["b", "a"]}', False),
        ('networks [{target: "a"}, {target: "b"}]', 'networks [{target: "b"}, {target: "a"}]', False),
        ("container {secrets {}}", "container {secrets {file {mode: 0}}}", False),
    ],
)
def test_only_real_changes_remain(first: str, second: str, *, is_same: bool) -> None:
    """An equivalent spec gives way to the current one, and any other stays as it was written."""
    left, other = (text_format.Parse(f"task {{force_update: 1 {text}}}", ServiceSpec()) for text in (first, second))
    for new, current in ((left, other), (other, left)):
        assert with_current_spelling(new, current) == (current if is_same else new)


def test_a_real_change_brings_no_changes_of_spelling() -> None:
    """A plan for a new image does not also list secrets and signals that the other tool spelled differently."""
    current, new = (
        text_format.Parse(f"task {{container {{{text}}}}}", ServiceSpec())
        for text in (
            'image: "web:1" stop_signal: "INT" secrets {file {path: "a" mode: 292}}',
            'image: "web:2" stop_signal: "SIGINT" secrets {file {path: "a"}}',
        )
    )
    result = with_current_spelling(new, current)
    current.task.container.image = "web:2"
    assert result == current


def test_stop_first_is_more_than_the_default() -> None:
    """It keeps a single replica out of a rebalance, so a deploy must store it, and remove it."""
    without, explicit = ServiceSpec(), text_format.Parse("update {order: UPDATE_ORDER_STOP_FIRST}", ServiceSpec())
    assert with_current_spelling(explicit, without).update == explicit.update
    assert with_current_spelling(without, explicit).update == without.update
