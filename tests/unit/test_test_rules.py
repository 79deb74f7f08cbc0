"""The tests themselves follow the rules for busy machines in docs/internals/development.md."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]
PROCESS_CALLS = re.compile(
    r"os\.(dup2|closerange|fork|forkpty|umask|f?chdir|chroot|nice|setgroups|set(e|re|res)?[ug]id)|pty\.fork"
    r"|signal\.(signal|alarm|setitimer|pthread_sigmask|set_wakeup_fd|raise_signal)|resource\.setrlimit"
    r"|(.*\.)?(setns|unshare|prctl)"
)
CLOCKS = re.compile(r".*\.(monotonic|perf_counter|process_time|time)(_ns)?\(\)")
#: aiohttp has a module test_utils.
TEST_MODULE = re.compile(r"\btest_(?!utils\b)")
#: The files that may measure elapsed time, and why.
STOPWATCHES = {
    "cluster/test_careful_releases.py": "a release that fails its requests must be rolled back within 30 s",
    "cluster/autoscale_run.py": "records the time axis of a plot",
    "cluster/load.py": "reports when requests failed",
    "cluster/test_load.py": "orders failed requests and the failure of a node",
    "cluster/test_outages.py": "an outage must be named within 90 s",
    "cluster/test_playground.py": "checks a delay that it injected",
    "cluster/web_clients.py": "reports how long requests took",
    "faults/scenario.py": "reports how long a recovery took",
    "guest/test_rolling_reboot.py": "prints how long a reboot took",
    "simulation/agents.py": "uses a virtual clock",
    "simulation/test_autoscale.py": "uses a virtual clock",
}


def violations(source: str, *, may_measure: bool = False) -> list[str]:
    """Returns the expressions that change the test's own process, measure elapsed time or import a test."""
    is_program = '\nif __name__ == "__main__":' in source
    found = []
    for statement in ast.parse(source).body:
        may_change = is_program or "in_child" in map(ast.unparse, getattr(statement, "decorator_list", ()))
        for node in ast.walk(statement):
            match node:
                case ast.Call(func) if not may_change and PROCESS_CALLS.fullmatch(ast.unparse(func)):
                    found.append(f"{node.lineno}: {ast.unparse(func)} belongs in a function with @in_child")
                case ast.keyword("preexec_fn") if not may_change:
                    found.append(f"{node.lineno}: preexec_fn is not safe in a process with threads")
                case ast.BinOp(left, ast.Sub()) if not may_measure and CLOCKS.fullmatch(ast.unparse(left)):
                    found.append(f"{node.lineno}: {ast.unparse(node)} measures time, which belongs in tests/bench")
                case ast.Import() | ast.ImportFrom() if TEST_MODULE.search(ast.unparse(node)):
                    found.append(f"{node.lineno}: what tests share belongs in a support module")
    return found


def test_the_tests_follow_the_rules() -> None:
    """Only programs and functions that run in a child change their process, and only benchmarks measure time."""
    files = {str(path.relative_to(TESTS)): path for path in TESTS.rglob("*.py")}
    assert files.keys() >= STOPWATCHES.keys()
    assert not [
        f"{name}:{violation}"
        for name, path in files.items()
        if not name.startswith("bench/")
        for violation in violations(path.read_text(), may_measure=name in STOPWATCHES)
    ]


@pytest.mark.parametrize(
    "source",
    [
        "from unit.test_a import b",
        "os.dup2(a, 3)",
        "libc.setns(a, 0)",
        "run(a, preexec_fn=b)",
        "assert time.monotonic() - start < 1",
    ],
)
def test_violations_are_found(source: str) -> None:
    """The check can fail."""
    assert len(violations(source)) == 1
