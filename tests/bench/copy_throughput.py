"""Throughput of `orch cp` into a task and out of it, with one large file and with many small ones."""

import argparse
import os
import shutil
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.playground_setup import SLEEPER, bench_playground, summary


def main() -> None:
    """Prints the time and the rate in each direction."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, default=64)
    parser.add_argument("--files", type=int, default=200)
    options = parser.parse_args()
    with bench_playground() as playground:
        playground.deploy("cp", SLEEPER.format(replicas=1, delay="1s"))
        for name, count, size_bytes in (("large", 1, options.mib << 20), ("small", options.files, 4096)):
            source, back = playground.folder / name, playground.folder / "back"
            source.mkdir()
            for number in range(count):
                (source / str(number)).write_bytes(os.urandom(size_bytes))
            times_s: dict[str, list[float]] = {"in": [], "out": []}
            for number in range(options.rounds):
                inside = f"cp_sleeper.1:/{name}{number}"
                for direction, ends in (("in", (str(source), inside)), ("out", (inside, str(back)))):
                    started_s = time.monotonic()
                    playground.orch("cp", *ends)
                    times_s[direction].append(time.monotonic() - started_s)
                shutil.rmtree(back)
            for direction, values_s in times_s.items():
                rate = count * size_bytes / (1 << 20) / median(values_s)
                print(f"{name} {direction:3} {summary(values_s)}  {rate:.1f} MiB/s")


if __name__ == "__main__":
    main()
