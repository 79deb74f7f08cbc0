"""Checks that the tests follow the rules of "Tests on a busy machine" in docs/internals/development.md."""

import ast
import re
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1] / "tests"
SUITES = frozenset({"unit", "simulation", "integration", "e2e", "bench", "fuzz", "compatibility"})
PROCESS_CALLS = re.compile(
    r"os\.(dup2|closerange|fork|forkpty|umask|f?chdir|chroot|nice|setgroups|set(e|re|res)?[ug]id)|pty\.fork"
    r"|signal\.(signal|alarm|setitimer|pthread_sigmask|set_wakeup_fd|raise_signal)|resource\.setrlimit"
    r"|(.*\.)?(setns|unshare|prctl)"
)
CLOCKS = re.compile(r".*\.(monotonic|perf_counter|process_time|time)(_ns)?\(\)")
#: aiohttp has a module test_utils.
TEST_MODULE = re.compile(r"\btest_(?!utils\b)|\bconftest\b")
#: The files that may measure elapsed time, and why.
STOPWATCHES = {
    "e2e/cluster/services/test_careful_releases.py": "a failing release must be rolled back within 30 s",
    "support/cluster/autoscale_run.py": "records the time axis of a plot",
    "support/cluster/load.py": "reports when requests failed",
    "e2e/cluster/networks/test_load.py": "orders failed requests and the failure of a node",
    "e2e/cluster/monitoring/test_outages.py": "an outage must be named within 90 s",
    "e2e/cluster/nodes/test_playground.py": "checks a delay that it injected",
    "support/cluster/web_clients.py": "reports how long requests took",
    "e2e/faults/scenario.py": "reports how long a recovery took",
    "e2e/guest/test_rolling_reboot.py": "prints how long a reboot took",
    "support/simulation/agents.py": "uses a virtual clock",
    "simulation/services/test_autoscale.py": "uses a virtual clock",
}


def violations(source: str, name: str) -> list[str]:
    """Returns the expressions that change the test's own process, measure elapsed time or import another test.

    Args:
        source: the text of a file.
        name: its path below tests/.
    """
    suite = name.partition("/")[0]
    may_measure = name in STOPWATCHES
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
                case ast.Import() | ast.ImportFrom() if _imports_from_another_test(ast.unparse(node), suite):
                    found.append(f"{node.lineno}: what tests share belongs in tests/support")
    return found


def _imports_from_another_test(statement: str, suite: str) -> bool:
    package = statement.split()[1].partition(".")[0]
    return package in SUITES - {suite} or TEST_MODULE.search(statement) is not None


def main() -> None:
    """Exits with the list of violations, if there are any. Benchmarks are exempt."""
    problems = [
        f"STOPWATCHES lists {name}, which does not exist" for name in STOPWATCHES if not (TESTS / name).exists()
    ]
    for path in sorted(TESTS.rglob("*.py")):
        name = str(path.relative_to(TESTS))
        if not name.startswith("bench/"):
            problems += [f"tests/{name}:{violation}" for violation in violations(path.read_text("utf-8"), name)]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
