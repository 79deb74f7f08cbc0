"""A fault test that drives orch only through its command line. See README.md in this directory."""

import argparse
import json
import os
import signal
import sys
import tempfile
from pathlib import Path

from e2e.faults.driver import Driver
from e2e.faults.injection import ETCD_KINDS, KINDS
from e2e.faults.report import Report
from e2e.faults.sabotage import sabotage
from e2e.faults.scenario import Scenario
from support.paths import ROOT

# The nodes' disks are sparse files below /var/lib. A private tmpfs keeps them small and off the host's disk.
# $0 is the checkout, which may be below a directory that is covered here.
_SETUP = """
(
  cd "$0"
  mount -t tmpfs -o mode=755 run /run
  mount -t tmpfs -o mode=755,size=2g state /var/lib
  [ -d "$0" ] || mount --mkdir --no-canonicalize --rbind . "$0"
)
mount --make-rshared /
ip link set lo up
exec "$@"
"""


def isolate() -> None:
    """Restarts this program in its own mount namespace and in a network namespace without a route out."""
    if os.environ.get("FAULT_ISOLATED") != str(os.getpid()):
        os.environ.update(FAULT_ISOLATED=str(os.getpid()), PATH=f"{os.environ['PATH']}:/usr/sbin:/sbin")
        command = [sys.executable, "-m", "e2e.faults", *sys.argv[1:]]
        os.execvp(
            "unshare", ["unshare", "--net", "--mount", "--propagation=private", "sh", "-ec", _SETUP, ROOT, *command]
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m e2e.faults", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="how long to start new rounds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", nargs="+", choices=KINDS + ETCD_KINDS, help="default: all that apply")
    datastore = os.environ.get("ORCH_TEST_DATASTORE") or "embedded"
    parser.add_argument("--datastore", choices=("embedded", "etcd"), default=datastore)
    parser.add_argument("--patience", type=float, default=360, help="seconds that each step of a recovery may take")
    parser.add_argument("--output", type=Path, help="a new or empty directory for logs and diagnostics")
    parser.add_argument("--sabotage", action="store_true", help="break every promise on purpose")
    options = parser.parse_args()
    kinds = KINDS + ETCD_KINDS if options.datastore == "etcd" else KINDS
    if not set(options.faults or ()).issubset(kinds):
        parser.error("faults of etcd need --datastore etcd")
    directory = options.output
    if directory and any(directory.glob("*")):
        parser.error(f"{directory} is not empty; choose another --output")
    isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = Report(Path(directory or tempfile.mkdtemp(prefix="orch-faults-")).resolve())
    report.directory.mkdir(parents=True, exist_ok=True)
    scenario = Scenario(Driver(report, options.patience, options.datastore), options.seed)
    report.event("start", seed=options.seed, output=report.directory, playground=scenario.driver.name, pid=os.getpid())
    with scenario.running():
        if options.sabotage:
            sabotage(scenario)
        else:
            scenario.run(options.minutes, options.faults or kinds)
    summary = {"violations": dict(report.violations), "counts": dict(report.counts)}
    (report.directory / "summary.json").write_text(json.dumps(summary, indent=2))
    report.event("FAILED" if report.violations else "PASSED", **summary)
    return 1 if report.violations else 0


if __name__ == "__main__":
    sys.exit(main())
