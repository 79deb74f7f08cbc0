"""Rate and peak memory of `orch volume export`, `import` and `move`, against `orch cp` and `tar | ssh | tar`.

An import and a move end with the data on disk, so their peers are followed by a sync. The times include the start of
the commands. It needs sshd (Debian: openssh-server), which it runs on loopback with keys of its own.
"""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison
from bench.memory import FORK_SERVER
from bench.playground_setup import bench_playground, summary
from orch_playground.processes import ProcessId
from support.cluster.playground_driver import ORCH, Playground, command_line, wait_for
from support.docker.clients import CACHE, SERVE, USERS

STACK = """\
services:
  reader:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; sleep infinity & wait']
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == node-2]}}
volumes: {data: {}}
"""


@contextmanager
def ssh_server(folder: Path) -> Iterator[str]:
    """Runs sshd, and yields the command that reaches it."""
    assert (CACHE / "sshd").exists(), "run tests/scripts/install-clients.sh --long"
    key = folder / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = (f"ListenAddress=127.0.0.1:{port}", f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none")
    ssh = f"ssh -qF none -i {key} -p {port} -oBatchMode=yes -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null"
    (folder / "passwd").write_text(USERS)
    (folder / "sshd_config").write_text("\n".join((*settings, f"HostKey={key}")))
    with subprocess.Popen(
        ["unshare", "--mount", "sh", "-ec", SERVE.format(prefix=CACHE / "sshd")], cwd=folder
    ) as server:
        try:
            wait_for(
                lambda: not subprocess.run([*ssh.split(), "ann@127.0.0.1", "true"], check=False).returncode, "sshd"
            )
            yield f"{ssh} ann@127.0.0.1"
        finally:
            server.terminate()


def fill(directory: Path, count: int, size_bytes: int) -> None:
    """Replaces the content of a directory with files of random data."""
    for old in directory.iterdir():
        shutil.rmtree(old)
    for number in range(count):
        (parent := directory / str(number // 100)).mkdir(exist_ok=True)
        with (parent / str(number)).open("wb") as file:
            for offset in range(0, size_bytes, 1 << 20):
                file.write(os.urandom(min(1 << 20, size_bytes - offset)))


def commands(playground: Playground, ssh: str) -> dict[str, tuple[str, str]]:
    """Returns each measured shell command with the one that cleans up after it. The move takes what the import made."""
    orch, work = f"{ORCH} --host unix://{playground.node.manager_socket}", playground.folder
    source, target = (playground.node_layout(node).state_dir for node in (2, 3))
    return {
        "cp out": (f"{orch} cp -q bench_reader:/data {work}/out", "true"),
        "export": (f"{orch} volume export bench_data > {work}/data.tar", "true"),
        "cp in": (
            f"{orch} cp -q {work}/out bench_reader:/in && sync -f {source}",
            f"{orch} exec bench_reader rm -r /in; rm -r {work}/out",
        ),
        "import": (f"{orch} volume import --node node-2 copy {work}/data.tar", f"rm {work}/data.tar"),
        "move": (f"{orch} volume move copy node-3", f"{orch} volume rm copy"),
        "tar|ssh|tar": (
            (
                f"tar cS --xattrs -C {source}/volumes/bench_data/_data . | "
                f"{ssh} 'mkdir {target}/ssh && tar x --xattrs -C {target}/ssh && sync -f {target}'"
            ),
            f"rm -r {target}/ssh",
        ),
    }


def shell(command: str) -> float:
    """Runs a command, and returns its duration in seconds."""
    started_s = time.monotonic()
    done = subprocess.run(["/bin/bash", "-o", "pipefail", "-c", command], capture_output=True, check=False)
    assert not done.returncode, (command, done.stderr)
    return time.monotonic() - started_s


def children(pid: int) -> list[int]:
    """Returns the children of a process's main thread, or none if it has exited."""
    with suppress(OSError):
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def is_helper(pid: int) -> bool:
    """Returns whether a process is the fork server, or a fork that has not executed another program."""
    return FORK_SERVER in command_line(pid)


def peak_memory(playground: Playground, command: str) -> dict[str, int]:
    """Runs a command, and returns the largest resident size in MiB of each kind of process that it involves."""
    fixed: list[tuple[str, ProcessId]] = [("manager", playground.process("manager"))]
    fixed += [("orchd", playground.process("orchd", node)) for node in (2, 3)]
    peaks: dict[str, int] = {}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(["/bin/bash", "-c", f"exec {command}"], stdout=quiet, stderr=quiet) as client:
        while client.poll() is None:
            pids = [("client", client.pid), *((name, each.pid) for name, each in fixed)]
            for _, daemon in fixed[1:]:
                servers = [pid for pid in children(daemon.pid) if is_helper(pid)]
                pids += [("helper", pid) for server in servers for pid in children(server) if is_helper(pid)]
            for name, pid in pids:
                with suppress(OSError):
                    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
                    peaks[name] = max(peaks.get(name, 0), pages * os.sysconf("SC_PAGE_SIZE") >> 20)
            time.sleep(0.02)
    assert not client.returncode, command
    return peaks


def main() -> None:
    """Prints the time and rate of each command, then the memory at two sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mib", type=int, default=512, help="size of the one large file")
    parser.add_argument("--files", type=int, default=20_000, help="number of files of 4 KiB")
    options = parser.parse_args()
    with bench_playground(workers=2) as playground, ssh_server(playground.folder) as ssh:
        playground.deploy("bench", STACK)
        data, steps = playground.node_layout(2).state_dir / "volumes/bench_data/_data", commands(playground, ssh)
        for count, size_bytes in ((1, options.mib << 20), (options.files, 4096)):
            fill(data, count, size_bytes)
            times_s: dict[str, list[float]] = {name: [] for name in steps}
            for _ in range(options.rounds):
                for name, (command, clean_up) in steps.items():
                    shell(f"sync -f {data} {playground.folder}")
                    times_s[name].append(shell(command))
                    shell(clean_up)
            print(f"{count} files of {size_bytes >> 10} KiB")
            for name, values_s in times_s.items():
                print(f"  {name:12} {summary(values_s)}  {count * size_bytes / (1 << 20) / median(values_s):.1f} MiB/s")
            if count == 1:
                work = f"Move a volume of {options.mib} MiB"
                comparison.report(work, "tar and ssh", times_s["move"], times_s["tar|ssh|tar"])
        sizes = ((1, options.mib << 17), (1, options.mib << 20), (options.files // 8, 4096), (options.files, 4096))
        for count, size_bytes in sizes:
            fill(data, count, size_bytes)
            print(f"peak MiB with {count} files of {size_bytes >> 10} KiB")
            for name in ("export", "import", "move"):
                print(f"  {name:12}", peak_memory(playground, steps[name][0]))
                shell(steps[name][1])


if __name__ == "__main__":
    main()
