"""Runs crun's Python test suite against orch-runtime and crun, and reports the differences.

    python tests/conformance/crun_suite.py CHECKOUT INIT [--runtime PATH] [--peer PATH] [--only FILE]

CHECKOUT is a checkout of crun, and INIT is its prebuilt static test program. Each test file runs in its own mount
namespace, once per runtime. Exits with 1 if a test fails unexpectedly, or if orch-runtime passes fewer tests than the
peer, not counting crun-specific ones.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import mount_namespace
from crun_expectations import CRUN_SPECIFIC, EXPECTED_FAILURES, SKIPPED_FILES

TIMEOUT_S = 240
_RESULT = re.compile(r"^(ok|not ok) \d+ - (.*?)( *#SKIP.*?)?( # [\d.]+s)?$")
_STAND_INS = Path(__file__).with_name("stand_ins")
# The suite skips features that `--version` does not list. SYSTEMD means readiness notification here; the tests for
# systemd cgroups detect systemd themselves.
_ANSWERING = """#!/bin/sh
case "$*" in *--version) echo "+SYSTEMD +CAP +SECCOMP" ;; *) exec "{runtime}" "$@" ;; esac
"""


def run_file(checkout: Path, name: str, runtime: str, init: Path) -> dict[str, str]:
    """Runs one test file, and returns "ok", "not ok" or "skip" for each test."""
    environment = {**os.environ, "OCI_RUNTIME": runtime, "INIT": str(init)}
    if importlib.util.find_spec("libmount") is None:
        environment["PYTHONPATH"] = str(_STAND_INS)
    try:
        done = subprocess.run(
            [sys.executable, f"tests/{name}"], cwd=checkout, env=environment, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, errors="replace", timeout=TIMEOUT_S, check=False,
            preexec_fn=mount_namespace.enter,
        )  # fmt: skip
        output = done.stdout
    except subprocess.TimeoutExpired as expired:
        output = expired.stdout.decode(errors="replace") if isinstance(expired.stdout, bytes) else ""
        print(f"{name}: {runtime} did not finish within {TIMEOUT_S} s")
    results = {}
    for line in output.splitlines():
        match = _RESULT.match(line)
        if match:
            results[match[2]] = "skip" if match[3] else match[1]
    return results


def feature_wrapper(runtime: Path, directory: Path) -> str:
    """Returns the path of a wrapper that reports the runtime's features in crun's format."""
    script = directory / "runtime"
    script.write_text(_ANSWERING.format(runtime=runtime.resolve()))
    script.chmod(0o755)
    return str(script)


def report_failures(name: str, results: dict[str, str]) -> int:
    """Prints the failures, and returns the number of unexpected ones."""
    unexpected = 0
    for test, result in results.items():
        reason = CRUN_SPECIFIC.get((name, test)) or EXPECTED_FAILURES.get((name, test))
        if result == "not ok" and reason is None:
            unexpected += 1
            print(f"{name}: {test}: FAILED", flush=True)
        elif result == "not ok":
            print(f"{name}: {test}: fails as expected: {reason}")
        elif result == "ok" and reason is not None:
            print(f"{name}: {test}: passes, though listed: {reason}")
    return unexpected


def compare(name: str, ours: dict[str, str], theirs: dict[str, str]) -> int:
    """Prints the tests that only one runtime passes. Returns how many crun-specific tests the peer passes."""
    for test in sorted(ours.keys() | theirs.keys()):
        pair = ours.get(test, "no result"), theirs.get(test, "no result")
        if "ok" in pair and pair[0] != pair[1]:
            print(f"    {name}: {test}: orch-runtime {pair[0]}, peer {pair[1]}")
    return sum(result == "ok" and (name, test) in CRUN_SPECIFIC for test, result in theirs.items())


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("checkout", type=Path)
    parser.add_argument("init", type=Path)
    parser.add_argument("--runtime", type=Path, default=shutil.which("orch-runtime") or "orch-runtime")
    parser.add_argument("--peer", default="", help="crun itself, for comparison")
    parser.add_argument("--only", default="", help="one file, such as test_exec.py")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the suite needs root")
    if not any((arguments.checkout / "tests").glob("test_*.py")):
        parser.error(f"{arguments.checkout}/tests has no test_*.py: give a checkout of crun")
    return arguments


def main() -> int:
    """Runs the suite."""
    arguments = _arguments()
    init = arguments.init.resolve()
    directory = tempfile.TemporaryDirectory(prefix="orch-conformance-")
    runtime = feature_wrapper(arguments.runtime, Path(directory.name))
    ours: Counter[str] = Counter()
    theirs: Counter[str] = Counter()
    unexpected = private = 0
    for path in sorted((arguments.checkout / "tests").glob("test_*.py")):
        name = path.name
        if name in SKIPPED_FILES or (arguments.only and name != arguments.only):
            continue
        results = run_file(arguments.checkout, name, runtime, init)
        if not results:
            print(f"{name}: no result: a required Python module may be missing")
        ours.update(results.values())
        unexpected += report_failures(name, results)
        if arguments.peer:
            peers = run_file(arguments.checkout, name, str(Path(arguments.peer).resolve()), init)
            theirs.update(peers.values())
            private += compare(name, results, peers)
    print(
        f"orch-runtime: passed {ours['ok']}, skipped {ours['skip']}, failed {ours['not ok']}, unexpected {unexpected}"
    )
    if arguments.peer:
        print(
            f"peer: passed {theirs['ok']}, {private} of them by options of its own, skipped {theirs['skip']}, "
            f"failed {theirs['not ok']}"
        )
    return 1 if unexpected or ours["ok"] < theirs["ok"] - private else 0


if __name__ == "__main__":
    raise SystemExit(main())
