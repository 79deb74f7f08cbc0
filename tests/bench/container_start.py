"""Compares the time to a container's first instruction under orch, crun, runc and plain unshare + chroot.

    .venv/bin/python tests/bench/container_start.py [--rounds 30] [--pause-ms 60] [--burst 100]

Every variant runs the same static program, built with gcc, which first writes the monotonic time. Variants run in
random order, each after a pause, because an idle node is slower: moving a process into a cgroup then takes 8 to 12 ms.

All runtimes set up PID, mount, UTS, IPC, network and cgroup namespaces, the default mounts, masked paths, capabilities
and a PID limit. The root is a bind mount, so no variant waits for a disk. The baseline uses only namespaces and chroot.
crun rejects hybrid cgroup hosts, so the benchmark runs in a mount namespace without cgroup2.
"""

import argparse
import contextlib
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison
from orch_runtime.config import DEFAULT_CAPABILITIES, ContainerConfig, compile_config
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.defaults import DEFAULT_SYSCTLS
from orch_runtime.config.seccomp_profile import Host, resolve_profile
from orch_runtime.daemon import ensure_keeper
from orch_runtime.plan import BindRootfs, LogOptions, OverlayRootfs, Plan
from support.runtime.client import RuntimeClient

PAYLOAD = r"""
#include <stdio.h>
#include <time.h>
#include <unistd.h>
int main(int n, char **v) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    char b[64];
    int k = snprintf(b, sizeof b, "%ld\n", t.tv_sec * 1000000L + t.tv_nsec / 1000);
    write(1, b, k);
    if (n > 1) pause();
    return 0;
}
"""


class Bench:
    """The variants, with their directories and a private runtime."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.rootfs = directory / "rootfs"
        for name in ("proc", "sys", "dev", "etc"):
            (self.rootfs / name).mkdir(parents=True)
        source = directory / "payload.c"
        source.write_text(PAYLOAD)
        subprocess.run(["gcc", "-O2", "-static", "-o", self.rootfs / "payload", source], check=True)
        self.count = 0
        self.root = directory / "run"
        ensure_keeper(str(self.root), "/orch-bench/node")
        self.client = RuntimeClient(f"{self.root}/runtime.sock")

    def _oci_config(self, program: str) -> dict[str, Any]:
        """Returns the config.json with which another runtime isolates a container as orch does."""
        ours = ContainerConfig(args=["/payload"], hostname="box")
        return {
            "ociVersion": "1.0.2",
            "hostname": ours.hostname,
            "root": {"path": str(self.rootfs)},
            "process": {
                "user": {"uid": 0, "gid": 0},
                "args": ours.args,
                "env": ours.env,
                "cwd": ours.cwd,
                "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), ours.capabilities),
                "noNewPrivileges": ours.no_new_privileges,
            },
            "mounts": [
                {"destination": each.target, "type": each.kind, "source": each.kind, "options": each.options}
                for each in ours.mounts
            ],
            "linux": {
                "cgroupsPath": f"/orch-bench/{program}",
                "namespaces": [{"type": kind} for kind in ("pid", "mount", "uts", "ipc", "cgroup", "network")],
                # crun and runc allow the standard devices automatically.
                "resources": {
                    "pids": {"limit": ours.limits["pids_max"]},
                    "devices": [{"allow": False, "access": "rwm"}],
                },
                "maskedPaths": ours.masked_paths,
                "readonlyPaths": ours.readonly_paths,
                "sysctl": DEFAULT_SYSCTLS,
            },
        }

    def plan(self, args: list[str], *, overlay: bool = False, log: bool = False, filtered: bool = False) -> Plan:
        """Returns a container plan for orch's runtime."""
        self.count += 1
        name = f"b{self.count}"
        rootfs: BindRootfs | OverlayRootfs = BindRootfs(str(self.rootfs))
        if overlay:
            cgroup_path = self.directory / "layers" / name
            (cgroup_path / "u").mkdir(parents=True)
            (cgroup_path / "w").mkdir()
            rootfs = OverlayRootfs((str(self.rootfs),), str(cgroup_path / "u"), str(cgroup_path / "w"))
        config = ContainerConfig(args=args, hostname="box")
        if filtered:
            config.seccomp = resolve_profile(default_profile(), DEFAULT_CAPABILITIES, Host.local())
        return compile_config(
            config,
            rootfs=rootfs,
            container_id=name,
            log=LogOptions(str(self.directory / f"{name}.log")) if log else None,
        )

    def orch_filtered(self) -> float:
        """Runs `orch` with the default seccomp filter."""
        return self.orch(filtered=True)

    def orch(self, *, filtered: bool = False) -> float:
        """Starts a container through the supervisor and returns the milliseconds to its first instruction."""
        plan = self.plan(["/payload"], filtered=filtered)
        reader, writer = os.pipe()
        null = os.open("/dev/null", os.O_RDONLY)
        started = time.monotonic_ns()
        seq = self.client.send("run", plan=plan, descriptors=[null, writer, writer])
        os.close(writer)
        stamp = os.read(reader, 64)
        elapsed = int(stamp) / 1000 - started / 1e6
        self.client.wait(seq)
        while self.client.state(plan["id"]).status != "exited":
            time.sleep(0.002)
        self.client.delete(plan["id"])
        os.close(reader)
        os.close(null)
        return elapsed

    def _measure(self, command: list[str], finish: Callable[[], object] = lambda: None) -> float:
        started = time.monotonic_ns()
        result = subprocess.run(command, capture_output=True, check=False)
        finish()
        try:
            return int(result.stdout) / 1000 - started / 1e6
        except ValueError:
            raise SystemExit(f"{command[0]} failed: {result.stderr.decode()}") from None

    def floor(self) -> float:
        """Runs the program under unshare + chroot, without a cgroup."""
        namespaces = ["--pid", "--mount", "--uts", "--ipc", "--net", "--cgroup", "--fork"]
        return self._measure(["unshare", *namespaces, "chroot", str(self.rootfs), "/payload"])

    def peer(self, program: str) -> float:
        """Runs the program under crun or runc."""
        self.count += 1
        bundle = self.directory / f"bundle-{program}"
        if not bundle.exists():
            bundle.mkdir()
            (bundle / "config.json").write_text(json.dumps(self._oci_config(program)))
        root = self.directory / f"state-{program}"
        return self._measure([program, "--root", str(root), "run", "--bundle", str(bundle), f"p{self.count}"])

    def burst(self, number: int) -> None:
        """Starts many sleeping containers in parallel and prints the time and memory used."""
        plans = [self.plan(["/payload", "sleep"], overlay=True, log=True) for _ in range(number)]
        time.sleep(0.5)
        started = time.monotonic()
        for seq in [self.client.send("run", plan=plan) for plan in plans]:
            self.client.wait(seq)
        item = (time.monotonic() - started) * 1000 / number
        print(f"burst of {number} (overlay, log, own netns): {item:.2f} ms each")
        time.sleep(1.0)
        version = self.client.version()
        total = 0
        for name in ("keeper_pid", "pid"):
            pss = _pss_kib(int(version[name]))
            total += pss
            print(f"PSS of {'keeper' if name == 'keeper_pid' else 'supervisor'}: {pss / 1024:.1f} MiB")
        print(f"PSS together: {total / 1024:.1f} MiB with {number} containers")
        started = time.monotonic()
        self.client.stats()
        print(f"stats of {number}: {(time.monotonic() - started) * 1000:.1f} ms")
        started = time.monotonic()
        for seq in [self.client.send("delete", id=plan["id"], force=True) for plan in plans]:
            self.client.wait(seq)
        print(f"kill and delete of {number}: {(time.monotonic() - started) * 1000:.0f} ms")


def _pss_kib(pid: int) -> int:
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1])
    return 0


def _without_cgroup2() -> None:
    """Continues in a mount namespace in which crun sees only cgroup v1."""
    if os.environ.get("ORCH_BENCH_INSIDE") or not Path("/sys/fs/cgroup/unified").is_dir():
        return
    os.environ["ORCH_BENCH_INSIDE"] = "1"
    script = 'umount /sys/fs/cgroup/unified 2>/dev/null; exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, *sys.argv]
    os.execvp(command[0], command)


def main() -> int:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--pause-ms", type=float, default=60.0)
    parser.add_argument("--burst", type=int, default=100)
    arguments = parser.parse_args()
    _without_cgroup2()
    base = "/dev/shm" if Path("/dev/shm").is_dir() else None
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-", dir=base))
    bench = Bench(directory)
    try:
        variants: dict[str, Callable[[], float]] = {
            "orch": bench.orch,
            "orch, filtered": bench.orch_filtered,
            "unshare+chroot": bench.floor,
        }
        for program in ("crun", "runc"):
            if shutil.which(program):
                variants[program] = lambda program=program: bench.peer(program)  # type: ignore[misc]
            else:
                print(f"{program} is not installed: skipped")
        figures: dict[str, list[float]] = {name: [] for name in variants}
        for variant in variants.values():
            variant()
        for _ in range(arguments.rounds):
            for name in random.sample(list(variants), len(variants)):
                time.sleep(arguments.pause_ms / 1000)
                figures[name].append(variants[name]())
        reference = statistics.median(figures.get("crun", figures["orch"]))
        print(f"{'variant':<16} {'min':>7} {'p50':>7} {'p95':>7}  p50 / crun   (ms, n = {arguments.rounds})")
        for name, values in figures.items():
            ordered = sorted(values)
            p95 = ordered[min(int(len(ordered) * 0.95), len(ordered) - 1)]
            median = statistics.median(values)
            print(f"{name:<16} {ordered[0]:>7.2f} {median:>7.2f} {p95:>7.2f}  {median / reference:.2f}")
        if "crun" in figures:
            ours_s, theirs_s = ([value / 1000 for value in figures[name]] for name in ("orch", "crun"))
            comparison.report("Start a container", "crun", ours_s, theirs_s)
        print("pool:", {key: value for key, value in bench.client.version().items() if str(key).startswith("pool")})
        if arguments.burst:
            bench.burst(arguments.burst)
    finally:
        bench.client.shutdown(force=True)
        time.sleep(0.3)
        shutil.rmtree(directory, ignore_errors=True)
        # crun and runc leave their parent cgroup behind, even in hierarchies that orch does not use.
        for group in Path("/sys/fs/cgroup").glob("*/orch-bench"):
            with contextlib.suppress(OSError):
                group.rmdir()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
