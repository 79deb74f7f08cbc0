"""Time of `orch cluster restore --from` with eight small volumes, against the same cluster with one.

Each volume belongs to a service of its own, and the target is a directory. The time runs from the start of the command
until it exits. Each round restores on a new host, which also has to fetch the services' image.
"""

import argparse
import re
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.playground_setup import bench_playground, summary

STACK = """
services:
  db: {image: "test:1", init: true, volumes: [data:/data]}
volumes:
  data: {x-orch: {backup: "@yearly"}}
"""


def restore_times_s(volumes: int, rounds: int) -> list[float]:
    """Backs up a cluster with this many volumes, cuts its power, and returns the duration of each restore."""
    with bench_playground(0, "--own-images") as playground:
        target = str(playground.folder / "target")
        key = playground.orch("backup", "target", "set", target).stdout
        for number in range(volumes):
            playground.deploy(f"shop{number}", STACK)
            playground.orch("exec", f"shop{number}_db", "dd", "if=/dev/urandom", "of=/data/rows", "bs=1M", "count=1")
        playground.orch("backup", "run", limit_s=300)
        times_s = []
        for node in range(2, rounds + 2):
            playground.power_off(node - 1)
            playground.playground("add", "--no-cluster")
            playground.workers += 1
            started_s = time.monotonic()
            output = playground.orch("cluster", "restore", "--from", target, stdin=key, node=node, limit_s=300).stdout
            times_s.append(time.monotonic() - started_s)
            assert len(re.findall(r"Restored shop\d+_data", output)) == volumes, output
        return times_s


def main() -> None:
    """Prints the time of both restores, and their ratio. The target is at most 2."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    one, eight = restore_times_s(1, options.rounds), restore_times_s(8, options.rounds)
    print(f"1 volume   {summary(one)}")
    print(f"8 volumes  {summary(eight)}")
    print(f"ratio {median(eight) / median(one):.2f}")


if __name__ == "__main__":
    main()
