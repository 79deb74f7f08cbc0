"""Runs the OCI validation programs (runtime-tools) against orch-runtime and, optionally, a peer such as crun.

    python tests/conformance/oci_suite.py CHECKOUT [--runtime PATH] [--peer PATH] [--only NAME]

CHECKOUT is a checkout of runtime-tools in which `runtimetest` and validation/ have been built. Each program runs in its
own mount namespace, once per runtime. Exits with 1 if a program fails unexpectedly or passes only with the peer.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import mount_namespace

TIMEOUT_S = 60
_RESULT = re.compile(r"^\s*(ok|not ok) \d+( - )?(.*?)( *# ?SKIP.*)?$", re.IGNORECASE)

# The programs that are expected to fail, with reasons. All others must pass.
_NO_CONTROLLER = "the test machine has no such controller, or its files are gone from the kernel"
_CAPABILITY = "the test machine's root lacks CAP_SYS_RESOURCE"
EXPECTED_FAILURES: dict[str, str] = {
    "delete": "expects deleting a created container to fail; runc and crun allow it, and engines rely on that",
    "linux_cgroups_blkio": _NO_CONTROLLER,
    "linux_cgroups_hugetlb": _NO_CONTROLLER,
    "linux_cgroups_memory": "kernel memory limits are gone from the kernel",
    "linux_cgroups_network": _NO_CONTROLLER,
    "linux_cgroups_relative_blkio": _NO_CONTROLLER,
    "linux_cgroups_relative_hugetlb": _NO_CONTROLLER,
    "linux_cgroups_relative_memory": "kernel memory limits are gone from the kernel",
    "linux_cgroups_relative_network": _NO_CONTROLLER,
    "linux_process_apparmor_profile": "the test machine's kernel has no AppArmor",
    "misc_props": "runs its program in a bundle that does not hold it; fails for runc and crun too",
    "pidfile": "kills a program that has exited, which the specification makes an error",
    "process_capabilities": _CAPABILITY,
    "process_capabilities_fail": _CAPABILITY,
    "process_rlimits": _CAPABILITY,
    "start": "creates a container without a process; fails for runc and crun too",
}


@dataclass
class Outcome:
    """A program's assertion counts and failures."""

    passed: int
    skipped: int
    failed: list[str]

    @property
    def is_clean(self) -> bool:
        """Whether nothing failed."""
        return not self.failed


def run_program(checkout: Path, program: Path, runtime: str) -> Outcome:
    """Runs one validation program."""
    environment = {**os.environ, "RUNTIME": runtime}
    try:
        done = subprocess.run(
            [str(program)], cwd=checkout, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            errors="replace", timeout=TIMEOUT_S, check=False, preexec_fn=mount_namespace.enter,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        return Outcome(0, 0, [f"did not finish within {TIMEOUT_S} s"])
    outcome = Outcome(0, 0, [])
    for line in done.stdout.splitlines():
        match = _RESULT.match(line)
        if match is None:
            continue
        if match[4]:
            outcome.skipped += 1
        elif match[1] == "ok":
            outcome.passed += 1
        else:
            outcome.failed.append(match[3])
    if done.returncode and outcome.is_clean:
        output = (done.stderr or done.stdout).strip().splitlines()
        outcome.failed.append(f"ended with {done.returncode}: {output[-1] if output else ''}")
    return outcome


class Tally:
    """The totals for one runtime."""

    def __init__(self, path: str) -> None:
        self._path = str(Path(path).resolve())
        self._total = Outcome(0, 0, [])
        self._clean = 0

    def run(self, checkout: Path, program: Path) -> Outcome:
        """Runs one program and adds its results to the totals."""
        outcome = run_program(checkout, program, self._path)
        self._total.passed += outcome.passed
        self._total.skipped += outcome.skipped
        self._total.failed += outcome.failed
        self._clean += outcome.is_clean
        return outcome

    def __str__(self) -> str:
        return (
            f"{self._path}: programs clean {self._clean}; assertions passed {self._total.passed}, "
            f"skipped {self._total.skipped}, failed {len(self._total.failed)}"
        )


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--runtime", default=shutil.which("orch-runtime") or "orch-runtime")
    parser.add_argument("--peer", default="", help="crun or another runtime, for comparison")
    parser.add_argument("--only", default="", help="one program, such as hooks")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the suite needs root")
    if not (arguments.checkout / "runtimetest").exists() or not any(arguments.checkout.glob("validation/*/*.t")):
        parser.error(
            f"{arguments.checkout} has no runtimetest or no validation/*/*.t: build them, as its Makefile does"
        )
    return arguments


def main() -> int:
    """Runs the suite."""
    arguments = _arguments()
    checkout = arguments.checkout.resolve()
    ours = Tally(arguments.runtime)
    theirs = Tally(arguments.peer) if arguments.peer else None
    wrong = 0
    for program in sorted(checkout.glob("validation/*/*.t")):
        name = program.stem
        if arguments.only and name != arguments.only:
            continue
        outcome = ours.run(checkout, program)
        reason = EXPECTED_FAILURES.get(name)
        if outcome.is_clean and reason:
            print(f"{name}: passes, though listed: {reason}", flush=True)
        elif not outcome.is_clean:
            print(f"{name}: " + (f"fails as expected: {reason}" if reason else "FAILED"), flush=True)
            for failure in outcome.failed[:5] if reason is None or arguments.only else ():
                print(f"    {failure}")
        peer_alone = theirs is not None and theirs.run(checkout, program).is_clean and not outcome.is_clean
        if peer_alone:
            print(f"    {arguments.peer} passes it")
        wrong += peer_alone or not (outcome.is_clean or reason)
    print(*filter(None, (ours, theirs)), sep="\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    raise SystemExit(main())
