"""Time and peak memory of `orch backup run` and `orch volume restore`, against plain rsync and restic.

Both use a directory as the target, and new random data in each round. The times include the start of the commands.
`orch backup run` also saves the cluster's state, which the manual commands do not.
"""

import argparse
import sys
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison
from bench.playground_setup import bench_playground, summary
from bench.volume_transfer import STACK, fill, peak_memory, shell
from support.cluster.playground_driver import ORCH, Playground

FILE_MIB = 4


def restic(playground: Playground) -> str:
    """Returns the command for the repository that is used by hand."""
    return f"RESTIC_PASSWORD=bench restic -q --cache-dir {playground.folder}/cache -r {playground.folder}/by-hand"


def commands(playground: Playground, data: Path) -> dict[str, tuple[str, str]]:
    """Returns each measured shell command with the one that cleans up after it."""
    orch = f"{ORCH} --host unix://{playground.node.manager_socket}"
    copy = playground.node_layout(2).state_dir / "by-hand"
    rsync = f"rsync -aHAX --delete {data}/ {copy}"
    tool = restic(playground)
    save = f"{rsync} && {rsync} && {tool} backup {copy} && rm -r {copy} && {tool} forget --keep-last 5"
    return {
        "backup": (f"{orch} backup run bench_data", "true"),
        "backup by hand": (save, "true"),
        "restore": (f"{orch} volume restore bench_data --as copy --node node-2", f"{orch} volume rm copy"),
        "restore by hand": (f"{tool} restore latest --target {copy} && sync -f {copy}", f"rm -r {copy}"),
    }


def main() -> None:
    """Prints the time of each command and the ratios, then the memory at two sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mib", type=int, default=1024, help="size of the volume; each round stores it twice")
    options = parser.parse_args()
    with bench_playground(workers=2) as playground:
        (playground.folder / "target").mkdir()
        playground.orch("backup", "target", "set", str(playground.folder / "target"))
        playground.deploy("bench", STACK.replace("data: {}", "data: {x-orch: {backup: '@monthly'}}"))
        data = playground.node_layout(2).state_dir / "volumes/bench_data/_data"
        steps = commands(playground, data)
        fill(data, 1, 1)
        shell(f"{restic(playground)} init && {steps['backup'][0]}")  # creates the repositories
        times_s: dict[str, list[float]] = {name: [] for name in steps}
        for _ in range(options.rounds):
            fill(data, options.mib // FILE_MIB, FILE_MIB << 20)
            for name, (command, clean_up) in steps.items():
                shell(f"sync -f {data} {playground.folder}")
                times_s[name].append(shell(command))
                shell(clean_up)
        for name, verb, peer in (("backup", "Back up", "rsync and restic"), ("restore", "Restore", "restic")):
            ours, theirs = times_s[name], times_s[f"{name} by hand"]
            print(f"{name:8} {summary(ours)}; by hand {summary(theirs)}; ratio {median(ours) / median(theirs):.2f}")
            comparison.report(f"{verb} a volume of {options.mib} MiB", peer, ours, theirs)
        for mib in (options.mib // 8, options.mib):
            fill(data, mib // FILE_MIB, FILE_MIB << 20)
            print(f"peak MiB with {mib} MiB, without rsync and restic")
            for name in ("backup", "restore"):
                print(f"  {name:8}", peak_memory(playground, steps[name][0]))
                shell(steps[name][1])


if __name__ == "__main__":
    main()
