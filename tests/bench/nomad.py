"""Runs a private Nomad for comparison. `record.sh` installs it.

Its agents listen on loopback, and get their own mount, PID and cgroup namespaces. They check for no updates, and look
for no cloud. Tasks use the `exec` driver, with a chroot that holds only busybox.
"""

import json
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import dockerd
from support.cluster.playground_driver import wait_for

PROGRAM = Path("/var/cache/orch-tests/nomad/bin/nomad")
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CHECKPOINT_DISABLE": "1"}
_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_START_LIMIT_S = 60.0
_CONFIGURATION = """
name = "agent-{address}"
data_dir = "{directory}/data"
bind_addr = "{address}"
disable_update_check = true
disable_anonymous_signature = true
advertise {{ http = "{address}", rpc = "{address}", serf = "{address}" }}
limits {{ http_max_conns_per_client = 0 }}
consul {{ auto_advertise = false, server_auto_join = false, client_auto_join = false }}
server {{
  enabled = true
  bootstrap_expect = {count}
  server_join {{ retry_join = {servers}, retry_interval = "1s" }}
}}
client {{
  enabled = {runs_tasks}
  network_interface = "lo"
  cpu_total_compute = 4000
  gc_max_allocs = 1000
  gc_disk_usage_threshold = 99
  chroot_env {{ "{directory}/bin" = "/bin" }}
  options {{
    "driver.allowlist" = "exec"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
  }}
}}
"""
#: Nomad writes to the top of each cgroup hierarchy, so it gets one of its own as the top. $0 is its directory.
_JOIN_CGROUPS = """
for hierarchy in $(findmnt -nlo TARGET -t cgroup,cgroup2); do
  group=$hierarchy/${0##*/}
  mkdir "$group"
  for name in cpuset.cpus cpuset.mems; do [ ! -e "$group/$name" ] || cat "$hierarchy/$name" >"$group/$name"; done
  echo $$ >"$group/cgroup.procs"
done
exec "$@"
"""
#: The shell stays, because PID 1 must reap orphans.
_RUN_AGENT = """
hierarchies=$(findmnt -nlo TARGET,FSTYPE,OPTIONS -t cgroup,cgroup2)
umount --lazy /sys/fs/cgroup
mount -t tmpfs cgroups /sys/fs/cgroup
echo "$hierarchies" | while read -r target type options; do
  mount --mkdir -t "$type" -o "$options" cgroup "$target"
done
"$@" &
wait
"""


@dataclass(frozen=True)
class Agent:
    """A running server, which may also be a client."""

    directory: Path
    address: str
    #: Nomad's own process, as this machine numbers it.
    pid: int

    def call(self, path: str, body: object = None, timeout_s: float = 10.0) -> Any:
        """Reads from the HTTP API, or writes if there is a body. Raises `OSError`."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}:4646/v1/{path}", data, method="PUT" if data else "GET")
        with _HTTP.open(request, timeout=timeout_s) as response:
            return json.loads(response.read() or "null")

    def deploy(self, name: str, replicas: int, script: str) -> None:
        """Submits a job whose tasks run a shell script, and restart without a delay."""
        task = {
            "Name": "sleeper",
            "Driver": "exec",
            "Config": {"command": "/bin/sh", "args": ["-c", script]},
            "KillSignal": "SIGTERM",
            "Resources": {"CPU": 10, "MemoryMB": 32},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        }
        group = {
            "Name": "sleeper",
            "Count": replicas,
            "Tasks": [task],
            "EphemeralDisk": {"SizeMB": 10},
            "RestartPolicy": {"Attempts": 100, "Delay": 0, "Interval": 600 * 10**9, "Mode": "delay"},
        }
        file = self.directory / "job.json"
        file.write_text(json.dumps({"Job": {"ID": name, "TaskGroups": [group]}}))
        self._run("job", "run", "-detach", "-json", str(file))

    def remove(self, name: str) -> None:
        """Asks for a job's tasks to stop."""
        self._run("job", "stop", "-detach", "-purge", name)

    def _run(self, *arguments: str) -> None:
        subprocess.run([PROGRAM, *arguments], env=_ENVIRONMENT, capture_output=True, check=True)


def unavailable_reason() -> str | None:
    """Returns why Nomad cannot be used, or None if it can."""
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():
        return "the comparison with Nomad needs a host with cgroup v1"
    return None if PROGRAM.exists() else "Nomad is missing: tests/bench/record.sh installs it with micromamba"


@contextmanager
def one_node() -> Iterator[Agent]:
    """Runs an agent that is both the only server and the only client."""
    with _agent("127.0.0.1", ["127.0.0.1"]) as agent:
        _wait(lambda: any(node["Drivers"]["exec"]["Healthy"] for node in agent.call("nodes")))
        _wait(lambda: agent.call("nodes")[0]["Status"] == "ready")
        print(f"Nomad {agent.call('agent/self')['member']['Tags']['build']}", flush=True)
        yield agent


@contextmanager
def three_servers() -> Iterator[list[Agent]]:
    """Runs three servers without clients. The first is the leader."""
    addresses = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    with ExitStack() as stack:
        agents = [stack.enter_context(_agent(address, addresses)) for address in addresses]

        def have_votes() -> bool:
            servers = agents[0].call("operator/autopilot/health")["Servers"] or ()
            return sum(server["Voter"] and server["Healthy"] for server in servers) == len(agents)

        _wait(have_votes)
        leader = agents[0].call("status/leader").partition(":")[0]
        yield sorted(agents, key=lambda agent: agent.address != leader)


@contextmanager
def _agent(address: str, servers: list[str]) -> Iterator[Agent]:
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-nomad-", dir="/var/tmp"))
    directory.chmod(0o755)  # tasks run as nobody
    (directory / "bin").mkdir()
    shutil.copy(shutil.which("busybox") or "busybox", directory / "bin/sh")
    (directory / "bin/sleep").symlink_to("sh")
    settings = {"count": len(servers), "servers": json.dumps(servers), "runs_tasks": json.dumps(len(servers) == 1)}
    (directory / "agent.hcl").write_text(_CONFIGURATION.format(address=address, directory=directory, **settings))
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(
            [
                *("sh", "-ec", _JOIN_CGROUPS, directory),
                *("unshare", "--mount", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc"),
                *("sh", "-ec", _RUN_AGENT, "nomad", PROGRAM, "agent", "-config", directory / "agent.hcl"),
            ],
            env=_ENVIRONMENT,
            stdout=log,
            stderr=log,
        )
    try:
        _wait(lambda: Agent(directory, address, 0).call("agent/self"))
        yield Agent(directory, address, _only_child(_only_child(process.pid)))
    except AssertionError as error:
        raise RuntimeError((directory / "log").read_text()[-2000:]) from error
    finally:
        process.kill()
        process.wait()
        time.sleep(1)  # the kernel ends the rest of the namespace
        dockerd.remove_with_cgroups(directory)


def _only_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


def _wait(condition: Callable[[], object]) -> None:
    def holds() -> object:
        with suppress(OSError):
            return condition()
        return None

    wait_for(holds, "Nomad to start", _START_LIMIT_S)
