"""One application that orch, Swarm and Docker Compose all deploy with their default settings, and its client.

The client does what a reverse proxy in the stack would do: from the container `client`, it looks up the name `web` for
each request, and never retries. On Swarm, `web` has `endpoint_mode: dnsrr`, because virtual IPs and the routing mesh
need IPVS, which not every kernel has. Swarm adds a task to DNS and to IPVS in the same step, and removes it likewise.
"""

import http.client
import json
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from dnslib import DNSRecord

from bench import comparison, dockerd
from bench.playground_setup import bench_playground, summary
from support.cluster.playground_driver import Playground, wait_for
from support.process_state import in_network_namespace

LIMIT_S = 200.0
REQUEST_INTERVAL_S = 0.05
REQUEST_TIMEOUT_S = 2.0
#: The server listens one second after it starts, needs almost no CPU, and exits at once on SIGTERM.
SERVER = 'trap "exit 0" TERM; sleep 1; echo {version} $HOSTNAME >/index.html; busybox httpd -f -p 80 -h / & wait'
_RESOLVER = ("127.0.0.11", 53)

Service = dict[str, Any]


class Product(ABC):
    """An orchestrator that runs the application, through its own command line."""

    name: str
    #: An image that contains only busybox.
    image: str
    #: The command that lists what runs.
    list_command: tuple[str, ...]

    def __init__(self, folder: Path) -> None:
        self.project = folder / self.name / "bench"
        self.project.mkdir(parents=True)
        self.file = self.project / "compose.yaml"

    def server(self, version: int, replicas: int) -> Service:
        """Returns a service `web` that answers with its version and its host name."""
        command = ["sh", "-c", SERVER.format(version=version).replace("$", "$$")]
        return {"image": self.image, "command": command, "deploy": {"replicas": replicas}}

    def write(self, web: Service) -> None:
        """Writes the Compose file."""
        client = {
            "image": self.image,
            "command": ["sh", "-c", 'trap "exit 0" TERM; sleep infinity & wait'],
            "depends_on": ["web"],
            "deploy": {"placement": {"constraints": ["node.role==manager"]}},
        }
        self.file.write_text(json.dumps({"services": {"web": web, "client": client}}))

    @abstractmethod
    def run(self, *args: str) -> str:
        """Runs the product's command, and returns its output."""

    @abstractmethod
    def deploy(self) -> None:
        """Builds the image if there is a Dockerfile, and deploys. The replicas may still be starting afterwards."""

    @abstractmethod
    def remove(self) -> None:
        """Removes the application."""

    @abstractmethod
    def client_network(self) -> Path:
        """Waits for the container `client`, and returns its network namespace."""


class Orch(Product):
    """orch on a playground."""

    name, image, list_command = "orch", "test:1", ("service", "ls")

    def __init__(self, playground: Playground) -> None:
        super().__init__(playground.folder)
        self.playground = playground

    def run(self, *args: str) -> str:
        return self.playground.orch(*args, limit_s=LIMIT_S).stdout

    def deploy(self) -> None:
        self.run("deploy", str(self.file))

    def remove(self) -> None:
        self.run("stack", "rm", "bench")

    def client_network(self) -> Path:
        (task,) = self.playground.wait_running("bench_client", 1)
        return Path(f"/proc/{task.status.container.pid}/ns/net")


class _OnDockerd(Product):
    image = "bench:1"
    #: The label that marks the container `client`.
    _client_label: str

    def __init__(self, peer: dockerd.Docker) -> None:
        super().__init__(peer.directory)
        self.peer = peer

    def run(self, *args: str) -> str:
        return self.peer.run_with_plugins(*args, cwd=self.project)

    def client_network(self) -> Path:
        container = wait_for(lambda: self.run("ps", "-q", "-f", f"label={self._client_label}"), "the client", LIMIT_S)
        pid = self.run("inspect", "--format", "{{.State.Pid}}", container)
        return Path(f"/proc/{self.peer.pid}/root/proc/{pid}/ns/net")


class Swarm(_OnDockerd):
    """`docker stack deploy`. A built image stays on its node, so Swarm saves the push to a registry and the pull."""

    name, list_command = "Swarm", ("service", "ls")
    _client_label = "com.docker.swarm.service.name=bench_client"

    def write(self, web: Service) -> None:
        super().write(web | {"deploy": web.get("deploy", {}) | {"endpoint_mode": "dnsrr"}})

    def deploy(self) -> None:
        if (self.project / "Dockerfile").exists():
            self.run("compose", "build")
        self.run("stack", "deploy", "--resolve-image", "never", "-c", str(self.file), "bench")

    def remove(self) -> None:
        self.peer.remove("bench")
        wait_for(lambda: "bench_default" not in self.run("network", "ls"), "the network to be removed", LIMIT_S)


class Compose(_OnDockerd):
    """`docker compose up`."""

    name, list_command = "Compose", ("compose", "ps")
    _client_label = "com.docker.compose.service=client"

    def deploy(self) -> None:
        self.run("compose", "up", "--detach", *(["--build"] if (self.project / "Dockerfile").exists() else []))

    def remove(self) -> None:
        self.run("compose", "down")


@contextmanager
def on_one_node() -> Iterator[list[Product]]:
    """Runs all three products. Swarm and Compose each have a dockerd, because their networks have the same name."""
    with bench_playground(0, "--no-disks") as playground, dockerd.swarm() as first, dockerd.engine() as second:
        yield [Orch(playground), Swarm(first), Compose(second)]


@dataclass(frozen=True)
class Answer:
    """A response of `web`."""

    #: By the monotonic clock.
    received_s: float
    version: int
    hostname: str


@dataclass
class Traffic:
    """What the client has seen so far."""

    answers: list[Answer] = field(default_factory=list)
    #: When each failed request was sent, by the monotonic clock.
    failures_s: list[float] = field(default_factory=list)
    #: The part of `failures_s` that reached a replica which was not listening.
    refusals_s: set[float] = field(default_factory=set)

    def wait_for_replicas(self, version: int, replicas: int, since_s: float = 0.0) -> float:
        """Waits until that many replicas of a version have answered, and returns when the last one first did."""

        def complete_s() -> float | None:
            hostnames = set()
            for answer in self.answers:
                if answer.version == version and answer.received_s >= since_s:
                    hostnames.add(answer.hostname)
                    if len(hostnames) == replicas:
                        return answer.received_s
            return None

        return wait_for(complete_s, f"answers from {replicas} replicas of version {version}", LIMIT_S)

    def wait_until_steady(self) -> None:
        """Waits until 100 requests in a row have succeeded, which takes five seconds."""
        called_s = time.monotonic()

        def is_steady() -> bool:
            since_s = max([called_s, *self.failures_s])
            return sum(answer.received_s > since_s for answer in self.answers) >= 100

        wait_for(is_steady, "requests to stop failing", LIMIT_S)

    def failed_since(self, start_s: float) -> list[float]:
        """Returns when the requests that failed after a moment were sent."""
        return [sent_s for sent_s in self.failures_s if sent_s >= start_s]


def _request(traffic: Traffic) -> None:
    sent_s = time.monotonic()
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(REQUEST_TIMEOUT_S)
            resolver.sendto(DNSRecord.question("web").pack(), _RESOLVER)
            address = str(DNSRecord.parse(resolver.recv(4096)).rr[0].rdata)
        with closing(http.client.HTTPConnection(address, timeout=REQUEST_TIMEOUT_S)) as connection:
            connection.request("GET", "/")
            version, hostname = connection.getresponse().read().decode().split()
        traffic.answers.append(Answer(time.monotonic(), int(version), hostname))
    except (OSError, http.client.HTTPException, IndexError, ValueError) as error:  # IndexError: no address
        traffic.failures_s.append(sent_s)
        if isinstance(error, ConnectionRefusedError):
            traffic.refusals_s.add(sent_s)


@contextmanager
def requesting(product: Product) -> Iterator[Traffic]:
    """Sends requests at a fixed rate during a block. They overlap, so a request that hangs delays no other."""
    traffic, done = Traffic(), threading.Event()

    def send() -> None:
        # These threads inherit the network namespace.
        with ThreadPoolExecutor(round(2 * REQUEST_TIMEOUT_S / REQUEST_INTERVAL_S)) as threads:
            while not done.wait(REQUEST_INTERVAL_S):
                threads.submit(_request, traffic)

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(in_network_namespace, product.client_network(), send)
        try:
            yield traffic
        finally:
            done.set()
            sending.result()


@dataclass
class Series:
    """One product's rounds of a measurement."""

    times_s: list[float] = field(default_factory=list)
    #: The number of failed requests in each round, or nothing if they are not counted.
    failed: list[int] = field(default_factory=list)


def time_release(product: Product, traffic: Traffic, version: int, replicas: int, series: Series) -> None:
    """Deploys a changed project, and records how soon all its replicas answered and how many requests failed."""
    traffic.wait_until_steady()
    started_s = time.monotonic()
    product.deploy()
    series.times_s.append(traffic.wait_for_replicas(version, replicas) - started_s)
    traffic.wait_until_steady()
    series.failed.append(len(traffic.failed_since(started_s)))


def report(work: str, results: dict[str, Series]) -> None:
    """Prints each product's rounds, and orch's comparisons with the others."""
    for name, series in results.items():
        failures = f"  failed requests: {series.failed}" if series.failed else ""
        print(f"{work}: {name:7} {summary(series.times_s)}{failures}")
    ours = results[Orch.name]
    for name, theirs in results.items():
        if theirs is not ours:
            failed = (round(median(ours.failed)), round(median(theirs.failed))) if ours.failed else None
            comparison.report(work, name, ours.times_s, theirs.times_s, failed_requests=failed)
