"""Every parser of untrusted input either accepts it or raises its documented error, in bounded CPU time."""

import os
import signal
import traceback
import warnings
from random import Random

import pytest

from fuzz.mutator import encode, mutate
from fuzz.targets import TARGETS
from support.process_state import in_child

CPU_LIMIT_S = 3
LONG_FACTOR = 20


class CpuLimitExceeded(BaseException):
    """Not an Exception, so that no parser catches it."""


def _interrupt(*_: object) -> None:
    raise CpuLimitExceeded


@in_child
def fuzz(names: list[str], seed: str, factor: int) -> None:
    # The library warns about some malformed certificates, and the suite would turn that into an exception.
    warnings.simplefilter("ignore", UserWarning)
    crashes = {}
    signal.signal(signal.SIGVTALRM, _interrupt)
    for name in names:
        target, random = TARGETS[name], Random(seed)
        for valid in target.seeds:
            target.parse(encode(valid))
        for _ in range(target.runs * factor):
            data = mutate(random.choice(target.seeds), random)
            signal.setitimer(signal.ITIMER_VIRTUAL, CPU_LIMIT_S)
            try:
                target.parse(data)
            except target.errors:
                pass
            except (Exception, CpuLimitExceeded) as error:
                frames = traceback.extract_tb(error.__traceback__)
                own = [frame for frame in frames if "/orch_" in frame.filename] or frames
                place = f"{name}: {own[-1].filename}:{own[-1].lineno} {type(error).__name__}"
                crashes.setdefault(place, f"{place}: {str(error)!a:.100}\n  input: {data!r:.300}")
                if isinstance(error, CpuLimitExceeded):
                    break
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    assert not crashes, "\n".join([f"ORCH_FUZZ_SEED={seed}", *crashes.values()])


@pytest.mark.slow
def test_parsers_survive_fixed_mutations() -> None:
    """Parsers survive a fixed set of mutated inputs. They share a child, whose start takes longer than most of them."""
    fuzz(list(TARGETS), "0", 1)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", TARGETS)
def test_parser_survives_new_mutations(name: str) -> None:
    """Parsers survive fresh random inputs. Set ORCH_FUZZ_SEED to reproduce a failure."""
    fuzz([name], os.environ.get("ORCH_FUZZ_SEED") or os.urandom(4).hex(), LONG_FACTOR)
