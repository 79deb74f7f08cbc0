"""What nodes can offer, and what tasks can claim of it."""

import pytest

from orch_model.generic_resources import are_free, claim, parse_offers, values_by_kind


@pytest.mark.parametrize(
    "text", ["gpu", "=1", "gpu=", "gpu=-1", "gpu=a gpu=a", "gpu=0 gpu=1", "gpu=a gpu=2", "gpu=a,b"]
)
def test_invalid_offers_are_refused(text: str) -> None:
    """A kind is offered as one count or as distinct names."""
    with pytest.raises(ValueError, match="generic resource"):
        parse_offers(text.split())


@pytest.mark.parametrize(
    ("offered", "taken", "expected"),
    [
        ("gpu=3", "gpu=1", "2"),
        ("gpu=3", "gpu=2", None),
        ("gpu=a gpu=b gpu=c", "gpu=b ssd=a", "a,c"),
        ("gpu=a gpu=b", "gpu=b", None),
        ("gpu=a gpu=b", "gpu=1", None),
        ("gpu=2", "gpu=a", None),
        ("ssd=2", "", None),
    ],
)
def test_only_free_resources_are_claimed(offered: str, taken: str, expected: str | None) -> None:
    """A claim of two never overcommits, also after a node has switched between a count and names."""
    claimed = claim("gpu", 2, parse_offers(offered.split()), parse_offers(taken.split()))
    assert (None if claimed is None else values_by_kind(claimed)["gpu"]) == expected


@pytest.mark.parametrize(("taken", "expected"), [("gpu=b ssd=1", True), ("gpu=a", False), ("ssd=2", False)])
def test_inherited_resources_must_still_be_free(taken: str, *, expected: bool) -> None:
    """A task that a node restarted on its own cannot keep what another task has been given."""
    offered = parse_offers(["gpu=a", "gpu=b", "ssd=2"])
    assert are_free(parse_offers(["gpu=a", "ssd=1"]), offered, parse_offers(taken.split())) is expected
