"""No value in a request crashes or stalls a manager, or stores something that the loops or an agent cannot process."""

import subprocess
import sys

import pytest

from support.paths import TESTS

_PARTS = 32
#: The cases with 10,000 replicas or completions, those with 8,192 ports, and the stacks of `large_stacks`.
_LARGEST = r"(replicas|total_completions) = 10000$|endpoint\.ports = most|Stack spec = \w+$"


def fuzz(*arguments: str) -> None:
    """Runs the fuzzer in a child, where no other test's threads or garbage add to its CPU time."""
    command = [sys.executable, "-m", "fuzz.request_fuzzer", *arguments]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout[-5000:] + done.stderr[-2000:]
    assert "'OK'" in done.stdout, "no request was accepted, so the seeds are out of date"


@pytest.mark.guarantee("nothing stalls the leader")
def test_a_sample_of_extreme_requests() -> None:
    """One in 600 cases, without those that are large."""
    fuzz("--parts", "600", "--only", "^(?!.*(most|many|replicas|chain))")


@pytest.mark.long
@pytest.mark.parametrize("part", range(_PARTS))
def test_all_extreme_requests(part: int) -> None:
    """Every extreme value of every field, each from a role that may call the method and from one of any kind."""
    fuzz("--parts", str(_PARTS), "--part", str(part), "--only", f"^(?!.*({_LARGEST}))")


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_largest_requests() -> None:
    """They miss the limit of 100 ms, but stay below Raft's election timeout of 800 ms.

    See "Threads" in docs/decisions/0046-request-limits.md.
    """
    fuzz("--only", _LARGEST, "--stall-ms", "700")
