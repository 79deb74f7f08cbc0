"""Measures orch's package: the time from a download to a ready node, and what its own Python costs.

    python tests/bench/install.py host [--rounds 2]
    python tests/bench/install.py python [--rounds 30]

`host` installs the package on a fresh virtual Debian 12 host that has its Debian dependencies already.
It needs the package registries, so do not run it through tests/isolated.sh.

`python` compares the bundled interpreter with this environment's, on the same code.
Run it once directly, which builds the release and then isolates itself. Each gets a playground with ten tasks.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.memory import SETTLE_S
from bench.playground_setup import SLEEPER, build_image, summary
from support.cluster.playground_driver import ORCH, Playground, unique_subnet
from support.guest.hosts import Host, booted
from support.guest.releases import install_command, release
from support.paths import ROOT

UNTIL_READY = "orch cluster init; until orch node ls | grep -q Ready; do sleep 0.2; done"
PSS_KEYS = ("Pss_Anon:", "Pss_File:")
COMMANDS = ("--version", "service ls", "status", "exec bench_sleeper.1 true")


def seconds_to_ready_node(host: Host) -> float:
    """Prepares a fresh host, and returns how long the install script takes to make it a ready node."""
    control = (ROOT / "deploy/package/control").read_text()
    packages = re.findall(r" ([a-z][\w.+-]+)", control.partition("Depends:")[2].partition("Section:")[0])
    host.run(f"apt-get update -qq && apt-get install -qq -y --no-install-recommends python3-venv {' '.join(packages)}")
    command = install_command()
    started_s = time.monotonic()
    host.run(f"{command} && {UNTIL_READY}", timeout_s=1800)
    return time.monotonic() - started_s


def measure_installation(rounds: int) -> None:
    """Prints the package's size, and the time of its installation."""
    (package,) = release().glob("*.deb")
    print(f"{package.name}: {package.stat().st_size / 2**20:.0f} MiB")
    times_s = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as directory, booted(1, Path(directory)) as (host,):
            times_s.append(seconds_to_ready_node(host))
    print(f"from the download to a ready node: {summary(times_s)}")


def compare_interpreters(archive: Path, rounds: int) -> None:
    """Prints the times of short commands, and a node's memory. It needs a mount namespace of its own."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "opt", "/opt"], check=True)
    # The files must be on a disk, as this environment's are.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory, ExitStack() as cleanup:
        Path(directory).chmod(0o755)
        subprocess.run(["tar", "--extract", "--file", archive, "--directory", directory], check=True)
        Path("/opt/orch").mkdir()
        Path("/opt/orch/versions").symlink_to(directory)
        programs = {"bundled": next(Path("/opt/orch/versions").glob("*/bin/orch")), "system": ORCH}
        playgrounds = {}
        for number, (name, program) in enumerate(programs.items(), 2):
            folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            playground = Playground(f"{name}-{os.getpid()}", unique_subnet(number), folder, workers=0, program=program)
            cleanup.callback(playground.down)
            playground.up()
            build_image(playground)
            playground.deploy("bench", SLEEPER.format(replicas=10, delay="0s"))
            playgrounds[name] = playground

        for command in COMMANDS:
            times_s = defaultdict(list)
            for _ in range(rounds):
                for name, playground in playgrounds.items():
                    started_s = time.monotonic()
                    playground.orch(*command.split())
                    times_s[name].append(time.monotonic() - started_s)
            bundled_s, system_s = map(median, times_s.values())
            print(f"orch {command}: {bundled_s:.3f} s bundled, {system_s:.3f} s system: {bundled_s / system_s:.2f}")
        time.sleep(SETTLE_S)
        for name, playground in playgrounds.items():
            files = [Path(f"/proc/{each.pid}/smaps_rollup") for each in playground.processes(1)]
            lines = [line.split() for file in files if file.exists() for line in file.read_text().splitlines()]
            # This process shares the system Python's files, which lowers their part in that node's PSS.
            own, mapped = (sum(int(line[1]) for line in lines if line[0] == key) / 1024 for key in PSS_KEYS)
            print(f"PSS with the {name} Python: {own:.1f} MiB anonymous, {mapped:.1f} MiB of files")


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("subject", choices=("host", "python"))
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--archive", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.subject == "host":
        measure_installation(options.rounds or 2)
    elif options.archive:
        compare_interpreters(options.archive, options.rounds or 30)
    else:
        (archive,) = release().glob("*.tar.zst")
        command = [ROOT / "tests/isolated.sh", "unshare", "--mount", sys.executable, *sys.argv, f"--archive={archive}"]
        subprocess.run(command, check=True)


if __name__ == "__main__":
    main()
