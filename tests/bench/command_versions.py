"""Compares the CPU time of everyday commands with that of the previous release, including the start of Python.

Both versions take turns to run each command against one playground, with the same interpreter and libraries and with
compiled bytecode. The target for `service ls`, `ps` and `status` is 0.6 of the CPU time of 0.3.0.

PYTHONPATH=tests tests/isolated.sh .venv/bin/python tests/bench/command_versions.py
"""

import argparse
import compileall
import os
import sys
import tempfile
from pathlib import Path
from statistics import median

from bench.command_start import measure
from bench.playground_setup import SLEEPER, bench_playground
from support.cluster.old_release import OLD_VERSION, old_python
from support.paths import ROOT

#: The program, and its arguments.
COMMANDS = (
    ("orch", "service ls"),
    ("orch", "ps"),
    ("orch", "status"),
    ("orch", "deploy --stack bench0"),
    ("orch", "logs bench0_sleeper"),
    ("orch", "exec bench0_sleeper.1 true"),
    ("orch", "--help"),
    ("python", "-m connect"),
)
#: A short script for the Python client, which does not have the global lazy imports of the command line.
SCRIPT = """\
import asyncio, orch
async def main():
    async with orch.connect() as client:
        await client.services.list()
asyncio.run(main())
"""


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--stacks", type=int, default=1, help="each has one service with three replicas")
    options = parser.parse_args()
    for folder in ("cli", "client", "common", "proto"):
        compileall.compile_dir(ROOT / folder, quiet=2)
    with bench_playground() as playground, tempfile.TemporaryDirectory() as directory:
        pythons = (Path(old_python(Path(directory))), Path(sys.executable))
        os.environ["ORCH_HOST"] = f"unix://{playground.node.manager_socket}"
        Path(directory, "connect.py").write_text(SCRIPT)
        Path(directory, "stack.yml").write_text(SLEEPER.format(replicas=3, delay="1s"))
        for number in reversed(range(options.stacks)):
            waiting = " --detach" if number else ""
            measure(pythons[1].with_name("orch"), f"deploy --stack bench{number}{waiting}", directory)
        print(f"CPU time, median of {options.rounds} alternating runs, {3 * options.stacks} tasks")
        for program, arguments in COMMANDS:
            rounds = [
                [measure(python.with_name(program), arguments, directory)[0] for python in pythons]
                for _ in range(options.rounds)
            ]
            old_s, new_s = map(median, zip(*rounds, strict=True))
            times = f"{OLD_VERSION} {old_s:.3f} s, now {new_s:.3f} s, ratio {new_s / old_s:.2f}"
            print(f"{program:6} {arguments:28} {times}", flush=True)


if __name__ == "__main__":
    main()
