"""The version that serves keeps serving, and a rollback always works.

See "Releases" in docs/internals/development.md.
"""

from __future__ import annotations

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from simulation.client_rig import virtual_clocks  # noqa: F401 -- a fixture
from simulation.releases.known_faults import FAULTS, Fault
from simulation.releases.machine import Releases
from simulation.releases.player import ViolationError, play
from simulation.releases.scripts import SCRIPTS

pytestmark = pytest.mark.slow


@pytest.mark.promise
@pytest.mark.parametrize("name", sorted(SCRIPTS.keys() - {fault.name for fault in FAULTS}))
def test_a_fixed_fault_stays_fixed(name: str) -> None:
    """Every invariant holds throughout the script."""
    play(*SCRIPTS[name])


@pytest.mark.xfail(raises=ViolationError, strict=True, reason="listed in known_faults.py")
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_known_fault(fault: Fault) -> None:
    """The script fails in the way that its entry describes. Once it passes, the entry must go."""
    try:
        play(*SCRIPTS[fault.name])
    except ViolationError as violation:
        if not fault.explains(violation):
            pytest.fail(f"the script fails for another reason: {violation}")
        raise


@pytest.mark.parametrize(
    ("number", "sequences"),
    [
        (0, 15),
        # After ten sequences, Hypothesis mostly varies the last one. A new seed finds more.
        *(pytest.param(number, 10, marks=pytest.mark.promise) for number in range(1, 21)),
        *(pytest.param(number, 10, marks=pytest.mark.long) for number in range(21, 521)),
    ],
)
def test_generated_sequences_keep_the_invariants(number: int, sequences: int) -> None:
    """Any stack keeps the invariants through any operations, until it meets a known fault."""
    # Shrinking would take minutes, and these scripts are short already.
    limits = settings(max_examples=sequences, stateful_step_count=6, phases=[Phase.generate])
    run_state_machine_as_test(seed(number)(Releases), settings=limits)
