"""The revision that serves keeps serving, and a rollback always works.

See "Releases" in docs/internals/development.md.
"""

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.machine import Releases
from support.simulation.releases.operations import Wait
from support.simulation.releases.player import play
from support.simulation.releases.scripts import SCRIPTS


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SCRIPTS))
def test_a_fixed_fault_stays_fixed(name: str) -> None:
    """Every invariant holds throughout the script."""
    play(*SCRIPTS[name])


@pytest.mark.slow
def test_a_crashing_replica_without_room_does_not_block_an_update() -> None:
    """The update completes without that replica, so the autoscaler may remove it, and the release succeeds."""
    story = play(*SCRIPTS["update-of-a-crashing-site-with-more-replicas-than-fit"], Wait(660))
    assert story.now.history[3] == "succeeded"


@pytest.mark.parametrize(
    "number",
    [
        0,
        *(pytest.param(number, marks=pytest.mark.slow) for number in range(1, 7)),
        *(pytest.param(number, marks=pytest.mark.long) for number in range(7, 521)),
    ],
)
def test_generated_sequences_keep_the_invariants(number: int) -> None:
    """Any stack keeps the invariants through any operations."""
    # After ten sequences, Hypothesis mostly varies the last one, so a new seed finds more.
    # Shrinking would take minutes, and these scripts are short already.
    limits = settings(max_examples=10, stateful_step_count=6, phases=[Phase.generate])
    run_state_machine_as_test(seed(number)(Releases), settings=limits)
