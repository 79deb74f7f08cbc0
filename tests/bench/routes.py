"""Measures routes on three nodes: how long users wait, and what the proxy costs.

    python tests/bench/routes.py [--rounds 3] [--only certificate wake faults cost access_rules]

certificate: from the start of `orch deploy` until every node serves a certificate from the ACME server.
wake: from an idle service's first successful health check to the first response, with 200 requests waiting.
faults: the lost requests and the longest wait when a node is cut off, or when HAProxy is killed.
cost: memory and requests per CPU-second with 200 domains. The baseline is a hand-configured HAProxy on the same node,
which reaches the same task through the same port of the router. It runs with as many threads as orch's, and with one.
A third baseline also removes and adds the same headers as a route.
All figures include the kernel's work for the packets that HAProxy sends.
access_rules: requests per CPU-second with each kind of access rule and web rule, compared with an open route.
"""

import argparse
import asyncio
import base64
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.memory import pss_bytes
from bench.playground_setup import bench_playground, summary
from orch_agent.ingress.config import FORGEABLE_HEADERS, SUCCESSOR
from orch_agent.ingress.launcher import RUNTIME_SOCKET, SUCCESSOR_SOCKET
from orch_agent.ingress.runtime_api import RuntimeApi
from support.cluster.pebble import self_signed
from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab, placed_on, route_lab, service
from support.cluster.web_clients import Site, posting

HOSTS = [f"d{number}.bench.test" for number in range(200)]
REQUESTS = 20_000
#: The proxies take this many turns in a round, so that a disturbance hits all of them.
TURNS = 3
ACCOUNT = "ann:a-long-password-for-a-benchmark"
BASELINE = """\
global
  nbthread {threads}
  uid {user_id}
  maxconn 4096
defaults
  mode http
  timeout connect 2s
  timeout client 60s
  timeout server 60s
  option forwardfor
frontend web
  {rules}
  bind :{port} ssl crt certificates alpn h2,http/1.1
  use_backend %[req.hdr(host),field(1,:),lower]
"""
#: The least that a proxy needs in order to give programs the same headers as a route does.
SAME_HEADERS = f"""\
http-request del-header '^({FORGEABLE_HEADERS})$' -m reg
  http-request add-header X-Real-IP %[src]
  http-request add-header X-Forwarded-Proto https
  http-request add-header X-Forwarded-Host %[req.fhdr(host)]
  http-request add-header X-Forwarded-Port 443"""


def certificate(lab: Lab, rounds: int) -> None:
    times_s = []
    for number in range(rounds):
        host, orders = f"first{number}.example.com", lab.pebble.orders()
        started_s = time.monotonic()
        lab.deploy("first", "--detach", web={"image": "webapp:1", "x-orch": {"routes": [host]}})
        for site in lab.sites(host):
            site.curl("--http2")
        times_s.append(time.monotonic() - started_s)
        assert lab.pebble.orders() == orders + 1
        lab.playground.remove_stacks()
    print(f"deploy to HTTPS on three nodes, one order each: {summary(times_s)}")


def wake(lab: Lab, rounds: int) -> None:
    def answered(site: Site) -> tuple[float, float]:
        healthy_ms = site.post().headers["Healthy-Since"]
        return time.time(), int(healthy_ms) / 1000

    lab.deploy("wake", web=service("wake.example.com", idle_after="10s"))
    sites = lab.sites("wake.example.com")
    after_healthy_s, after_request_s = [], []
    for _ in range(rounds):
        lab.wait_idle("wake_web")
        started_s = time.time()
        with ThreadPoolExecutor(200) as threads:
            first_s, healthy_s = min(threads.map(answered, (sites * 200)[:200]))
        after_healthy_s.append(first_s - healthy_s)
        after_request_s.append(first_s - started_s)
    print(f"from zero, healthy task to first response: {summary(after_healthy_s)}")
    print(f"from zero, first request to first response: {summary(after_request_s)}")


def faults(lab: Lab, rounds: int) -> None:
    lab.deploy("faults", web=service("faults.example.com") | {"deploy": {"mode": "global"}})
    sites = lab.sites("faults.example.com")[:1] * 8
    for _ in range(rounds):
        with posting(sites) as tally:
            lab.playground.partition("node-3")
            wait_for(lambda: lab.playground.info().nodes_by_state["down"], "the node to be down", 90)
        print(f"a node is cut off: {tally}")
        lab.playground.recover()
        wait_for(lambda: len({site.post().headers["Task"] for site in sites}) == 3, "responses from all tasks", 60)
        with posting(sites) as tally:
            for process in lab.haproxies(1):
                process.kill()
            time.sleep(5)
        print(f"HAProxy is killed: {tally}")


@dataclass(frozen=True)
class Target:
    """A host at a proxy."""

    pids: list[int]
    address: str
    host: str = HOSTS[100]
    options: tuple[str, ...] = ()
    requests: int = REQUESTS


async def task_address(directory: Path) -> str | None:
    """Returns the address at which orch's HAProxy reaches the only task."""
    api = await RuntimeApi.connect(directory / RUNTIME_SOCKET)
    assert api is not None
    with closing(api):
        await api.do("prompt")
        return next((each.address for each in await api.servers() if each.weight and each.backend != SUCCESSOR), None)


@contextmanager
def baseline(lab: Lab, port: int, threads: int, rules: str = "") -> Iterator[Target]:
    """Runs a hand-configured HAProxy next to orch's. It has the same user, because no other may reach the task."""
    folder, node = lab.playground.folder, lab.playground.node
    directory = node.run_dir / "ingress"
    (folder / "certificates").mkdir(exist_ok=True)
    for host in HOSTS:
        path = folder / "certificates" / f"{host}.pem"
        if not path.exists():
            self_signed(path, path.with_suffix(".pem.key"), f"DNS:{host}")
    task = wait_for(lambda: asyncio.run(task_address(directory)), "the task's address")
    main = BASELINE.format(
        threads=threads, rules=rules, port=port, user_id=(directory / SUCCESSOR_SOCKET).stat().st_uid
    )
    (folder / "haproxy.cfg").write_text(main + "".join(f"backend {host}\n  server app {task}\n" for host in HOSTS))
    command = ["nsenter", f"--net={node.namespace_path}", "haproxy", "-db", "-f", "haproxy.cfg"]
    probe = ["curl", "-fskm5", "--noproxy", "*", "--connect-to", f"::{node.address}:{port}", f"https://{HOSTS[0]}/"]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            wait_for(lambda: subprocess.run(probe, capture_output=True, check=False).stdout, "the baseline to start")
            yield Target([process.pid], f"{node.address}:{port}")
        finally:
            process.kill()


def threads_of(pid: int) -> list[Path]:
    return list(Path(f"/proc/{pid}/task").iterdir())


def cpu_s(pids: list[int]) -> float:
    return sum(int((each / "schedstat").read_text().split()[0]) for pid in pids for each in threads_of(pid)) / 1e9


def requests_per_cpu_s(target: Target, options: list[str]) -> float:
    """Sends requests whose responses have about 1 kB."""
    command = ["h2load", f"-n{target.requests}", *options, f"-HPadding: {'x' * 800}", f"--connect-to={target.address}"]
    command += [*target.options, f"https://{target.host}/"]
    before_s = cpu_s(target.pids)
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout
    assert f"status codes: {target.requests} 2xx" in output, output
    return target.requests / (cpu_s(target.pids) - before_s)


def compare(targets: dict[str, Target], rounds: int) -> None:
    """Prints the rate of each target, and its ratio to that of the first."""
    for protocol, options in (("HTTP/1.1", ["--h1", "-c32"]), ("HTTP/2", ["-c8", "-m4"])):
        turns = [[requests_per_cpu_s(each, options) for each in targets.values()] for _ in range(rounds * TURNS)]
        for index, name in enumerate(targets):
            rate, ratio = median(turn[index] for turn in turns), median(turn[index] / turn[0] for turn in turns)
            print(f"{protocol}, {name}: {rate:.0f} requests per CPU-second, ratio {ratio:.2f}")


def cost(lab: Lab, rounds: int) -> None:
    playground = lab.playground
    wait_for(lambda: not lab.haproxies(1), "no HAProxy without routes")
    lab.deploy("cost", web=service(*HOSTS) | placed_on(1))
    root, address = lab.local_root(), str(playground.node.address)
    wait_for(lambda: all(Site(host, address, root).serial() for host in HOSTS), "all certificates", 120)
    own = [process.pid for process in lab.haproxies(1)]
    threads = len(threads_of(own[-1]))
    with (
        baseline(lab, 8443, threads) as other,
        baseline(lab, 8444, 1) as single,
        baseline(lab, 8445, threads, SAME_HEADERS) as careful,
    ):
        plain = Target(own, f"{address}:443")
        baselines = {f"baseline with {threads} threads": other, "baseline with one": single}
        compare(baselines | {"baseline with a route's headers": careful, "route": plain}, rounds)
        for name, size in (("PSS", pss_bytes), ("RSS", rss_bytes)):
            ours, theirs = sum(map(size, own)) / 2**20, size(other.pids[0]) / 2**20
            print(f"{name} after the load: {ours:.1f} MiB, baseline {theirs:.1f} MiB, ratio {ours / theirs:.2f}")


def access_rules(lab: Lab, rounds: int) -> None:
    playground = lab.playground
    kinds: dict[str, dict[str, object]] = {
        "open": {},
        "allow_ips": {"allow_ips": [str(ip_network(f"{playground.node.address}/16", strict=False))]},
        "basic_auth": {"basic_auth": "users"},
        "forward_auth": {"forward_auth": "open.example.com/verify"},
        "redirects": {"redirects": {"/old": "/new"}},
        "headers": {"headers": {"X-Frame-Options": "DENY"}},
        "rate_limit": {"rate_limit": ["1000000/s"]},
    }
    hosts = {kind: f"{kind.replace('_', '-')}.example.com" for kind in kinds}
    web = service(*({"host": hosts[kind], **rules} for kind, rules in kinds.items())) | placed_on(1)
    secrets = {"users": {"file": playground.file(f"{ACCOUNT}\n")}}
    playground.deploy("protected", json.dumps({"services": {"web": web}, "secrets": secrets}), limit_s=150)
    for kind in kinds:
        lab.sites(hosts[kind])
    pids, address = [lab.haproxies(1)[-1].pid], f"{playground.node.address}:443"
    options = (f"-HAuthorization: Basic {base64.b64encode(ACCOUNT.encode()).decode()}",)
    compare({kind: Target(pids, address, hosts[kind], options, REQUESTS // 4) for kind in kinds}, rounds)


def rss_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main() -> None:
    """Runs the benchmark."""
    parts = {part.__name__: part for part in (certificate, wake, faults, cost, access_rules)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    options = parser.parse_args()
    with bench_playground(workers=2) as playground, route_lab(playground) as lab:
        print(subprocess.run(["haproxy", "-v"], capture_output=True, text=True, check=True).stdout.split(" - ")[0])
        for name in options.only:
            parts[name](lab, options.rounds)
            lab.playground.remove_stacks()


if __name__ == "__main__":
    main()
