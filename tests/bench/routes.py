"""Measures routes on three nodes: how long users wait, and what the proxy costs.

    python tests/bench/routes.py [--rounds 3] [--only certificate wake faults cost]

certificate: from the start of `orch deploy` until every node serves a certificate from the ACME server.
wake: from an idle service's first successful health check to the first response, with 200 requests waiting.
faults: the lost requests and the longest wait when a node is cut off, or when HAProxy is killed.
cost: memory and requests per CPU-second with 200 domains. The baseline is a hand-configured HAProxy with one thread,
whose server is on its loopback interface. Both figures include the kernel's work for the packets that HAProxy sends.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.memory import pss_bytes
from bench.playground_setup import bench_playground, summary
from cluster.pebble import self_signed
from cluster.playground_driver import wait_for
from cluster.route_lab import Lab, route_lab, service
from cluster.web_clients import Site, posting
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER

HOSTS = [f"d{number}.bench.test" for number in range(200)]
REQUESTS = 40_000
BASELINE = """\
global
  nbthread 1
  maxconn 4096
defaults
  mode http
  timeout connect 2s
  timeout client 60s
  timeout server 60s
  option forwardfor
frontend web
  bind :443 ssl crt certificates alpn h2,http/1.1
  use_backend %[req.hdr(host),field(1,:),lower]
"""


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
        lab.remove_stacks()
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


@contextmanager
def baseline(lab: Lab) -> Iterator[int]:
    """Runs HAProxy and the application next to the CA, and yields HAProxy's PID."""
    folder = lab.playground.folder
    (folder / "certificates").mkdir()
    for host in HOSTS:
        path = folder / "certificates" / f"{host}.pem"
        self_signed(path, path.with_suffix(".pem.key"), f"DNS:{host}")
    backends = "".join(f"backend {host}\n  server app 127.0.0.1:8080\n" for host in HOSTS)
    (folder / "haproxy.cfg").write_text(BASELINE + backends)
    with ExitStack() as stack:
        for command in (["webapp/webapp"], ["haproxy", "-db", "-f", "haproxy.cfg"]):
            enter = ["nsenter", f"--net=/proc/{lab.pebble.process.pid}/ns/net"]
            process = stack.enter_context(subprocess.Popen([*enter, *command], cwd=folder))
            stack.callback(process.kill)
        wait_for(Site(HOSTS[-1], lab.pebble.address, path).serial, "the baseline to start")
        yield process.pid


def cpu_s(pids: list[int]) -> float:
    fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def requests_per_cpu_s(address: str, pids: list[int], options: list[str]) -> float:
    """Sends requests whose responses have about 1 kB."""
    command = ["h2load", f"-n{REQUESTS}", *options, f"-HPadding: {'x' * 800}", f"--connect-to={address}:443"]
    before_s = cpu_s(pids)
    output = subprocess.run([*command, f"https://{HOSTS[100]}/"], capture_output=True, text=True, check=True).stdout
    assert f"status codes: {REQUESTS} 2xx" in output, output
    return REQUESTS / (cpu_s(pids) - before_s)


def cost(lab: Lab, rounds: int) -> None:
    playground = lab.playground
    wait_for(lambda: not lab.haproxies(1), "no HAProxy without routes")
    lab.deploy("cost", web=service(*HOSTS) | {"deploy": {"placement": {"constraints": ["node.hostname == node-1"]}}})
    root, address = playground.folder / "local-ca.pem", str(playground.node.address)
    root.write_bytes(playground.objects(OBJECT_KIND_CLUSTER)[0].cluster.local_ca_pem)
    wait_for(lambda: all(Site(host, address, root).serial() for host in HOSTS), "all certificates", 120)
    own = [process.pid for process in lab.haproxies(1)]
    with baseline(lab) as other:
        for protocol, options in (("HTTP/1.1", ["--h1", "-c32"]), ("HTTP/2", ["-c8", "-m4"])):
            pairs = [
                (requests_per_cpu_s(address, own, options), requests_per_cpu_s(lab.pebble.address, [other], options))
                for _ in range(rounds)
            ]
            ours, theirs = (median(values) for values in zip(*pairs, strict=True))
            print(f"{protocol}, requests per CPU-second: {ours:.0f}, baseline {theirs:.0f}, ratio {ours / theirs:.2f}")
        for name, size in (("PSS", pss_bytes), ("RSS", rss_bytes)):
            ours, theirs = sum(map(size, own)) / 2**20, size(other) / 2**20
            print(f"{name} after the load: {ours:.1f} MiB, baseline {theirs:.1f} MiB, ratio {ours / theirs:.2f}")


def rss_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main() -> None:
    """Runs the benchmark."""
    parts = {part.__name__: part for part in (certificate, wake, faults, cost)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    options = parser.parse_args()
    with bench_playground(workers=2) as playground, route_lab(playground) as lab:
        print(subprocess.run(["haproxy", "-v"], capture_output=True, text=True, check=True).stdout.split(" - ")[0])
        for name in options.only:
            parts[name](lab, options.rounds)
            lab.remove_stacks()


if __name__ == "__main__":
    main()
