"""The check of the rules for tests finds each kind of violation."""

import pytest
from tools.check_test_rules import violations


@pytest.mark.parametrize(
    "source",
    [
        "from unit.test_a import b",
        "from fuzz.targets import b",
        "from unit.conftest import b",
        "os.dup2(a, 3)",
        "libc.setns(a, 0)",
        "run(a, preexec_fn=b)",
        "assert time.monotonic() - start < 1",
    ],
)
def test_violations_are_found(source: str) -> None:
    assert len(violations(source, "unit/test_it.py")) == 1
