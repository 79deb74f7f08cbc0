"""A user who sets up a site on some hosts, and does only what orch tells them."""

import asyncio
import os
import re
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from orch_playground import daemon, record
from orch_playground.layout import NodeLayout
from support.cluster.playground_driver import Playground, Result, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image
from support.cluster.talk import tasks_by_node
from support.hosts import outside
from support.hosts.outside import OutsideHost, fetch, outside_host, url
from support.hosts.real_hosts import Host, real_hosts
from support.network import netlab
from support.process_state import in_child

PAGE = "hello from orch"
PUBLISHED_PORT = 8080
_TASK_PORT = 80
_LIMIT_S = 90
#: `web` runs on the first node only, so that the other nodes must pass its requests on.
_STACK = f"""
x-server: &server
  image: test:1
  command: [sh, -c, "echo {PAGE} >/index.html; exec httpd -f -p {_TASK_PORT} -h /"]
  stop_signal: KILL
services:
  web:
    <<: *server
    ports: ["{PUBLISHED_PORT}:{_TASK_PORT}"]
    deploy: {{placement: {{constraints: [node.hostname == node-1]}}}}
    x-orch: {{stop_delay: 0s, routes: [{{host: shop.test, port: {_TASK_PORT}}}]}}
  worker:
    <<: *server
    deploy: {{mode: global}}
    x-orch: {{stop_delay: 0s}}
"""
_FIREWALL_COMMAND = re.compile(r"orch node firewall[^\n`,;]*--apply")


@dataclass
class RentedServers:
    """Hosts on which orchd runs, and one outside host. The first host becomes the manager."""

    playground: Playground
    hosts: list[Host]
    outside: OutsideHost
    busybox: Path
    #: The hosts that are in the cluster.
    nodes: list[Host] = field(default_factory=list)
    _join_command: str = ""

    def use_only_ipv6(self) -> None:
        """Replaces all IPv4 addresses, and restarts orchd so that it chooses its own address."""
        ip = "ip -4 address flush dev eth0; ip address add {}/64 dev eth0 nodad"
        self.outside.address = "fd85::100"
        netlab.tool(str(self.outside.layout.namespace_path), "sh", "-ec", ip.format(self.outside.address))
        for host in self.hosts:
            host.address = f"fd85::{host.node.number}"
            host.shell(f"{ip.format(host.address)}; ip -6 route add default via {self.outside.address}")
            self.playground.kill("orchd", host.node.number)
            _start_orchd_without_address(self.playground.name, host.node)

    # ---- what the user does ----------------------------------------------------------------------

    def init(self) -> Result:
        """Creates the cluster and its image, and notes the command with which other hosts join."""
        result = self.hosts[0].shell("orch cluster init")
        self._join_command = _printed(re.compile(r"orch cluster join .*"), result)
        self.nodes.append(self.hosts[0])
        build_test_image(self.playground, self.busybox)
        return result

    def join(self, host: Host) -> Result:
        """Runs the command that `init` has printed."""
        result = host.shell(self._join_command)
        self.nodes.append(host)
        return result

    def deploy(self) -> Result:
        """Deploys a stack with a route and a published port. Its exit status is not checked."""
        return self.hosts[0].shell(f"orch deploy --stack shop {self.playground.file(_STACK)}", ok=False)

    def open_firewall(self, host: Host, advice: Result) -> None:
        """Runs the command that orch has printed for opening the firewall."""
        host.shell(_printed(_FIREWALL_COMMAND, advice))

    # ---- what must work --------------------------------------------------------------------------

    def check_site(self) -> None:
        """Checks that the route and the published port answer the outside host at every node."""
        root = self.playground.folder / "root.crt"
        root.write_text(self.playground.orch("route", "ca").stdout)
        for host in self.nodes:
            server = url(host.address, 443).removeprefix("http://")
            route = ("--cacert", str(root), "--connect-to", f"::{server}", "https://shop.test")
            self._expect(PAGE, partial(self.outside.fetch, *route), f"the route at {host.node.hostname}")
            published = partial(self.outside.fetch, url(host.address, PUBLISHED_PORT))
            self._expect(PAGE, published, f"the published port of {host.node.hostname}")

    def check_tasks(self) -> None:
        """Checks that a task of each node connects to the outside host and to the tasks of all other nodes."""
        tasks = tasks_by_node(self.playground, "shop_worker", len(self.nodes))
        for number, (_, namespace) in tasks.items():
            way_out = partial(fetch, namespace, url(self.outside.address, outside.PORT))
            self._expect(outside.GREETING, way_out, f"a connection out of node-{number}")
            for other, (task, _) in tasks.items():
                for address in task.networks[0].addresses:
                    peer = partial(fetch, namespace, url(address.partition("/")[0], _TASK_PORT))
                    self._expect(PAGE, peer, f"a connection from node-{number} to {address} on node-{other}")

    def check_status(self) -> None:
        """Checks that the network check finds no problem now, and that the status has none left."""
        assert not self.network_problems()
        self._expect(0, lambda: self.playground.orch("status", ok=False).status, "all to be well")

    def network_problems(self) -> list[str]:
        """Returns the problems that `orch doctor network` finds, except that the tests have no name server."""
        report = self.hosts[0].shell("orch doctor network", ok=False).stdout
        assert "examined" in report
        problems = (line for line in report.splitlines() if line.startswith("problem:"))
        return [line for line in problems if "cannot resolve names outside the cluster" not in line]

    def check_traffic(self) -> None:
        """Checks the site and the tasks' connections."""
        self.check_site()
        self.check_tasks()

    def _expect(self, expected: object, attempt: Callable[[], object], what: str) -> None:
        try:
            wait_for(lambda: attempt() == expected, what, _LIMIT_S, pause_s=0.3)
        except AssertionError as error:
            error.add_note(self.playground.orch("status", ok=False).stdout)
            for host in self.hosts:
                (self.playground.folder / f"{host.node.hostname}.nft").write_text(
                    host.shell("nft list ruleset", quiet=True).stdout
                )
            raise


@in_child
def _start_orchd_without_address(playground_name: str, node: NodeLayout) -> None:
    options = replace(record.load(playground_name), show_metrics=False)
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):  # orchd outlives this process
        identity = daemon.start(options, replace(node, address=""))  # type: ignore[arg-type]
    asyncio.run(daemon.wait_until_responsive(node, identity))


def _printed(command: re.Pattern[str], result: Result) -> str:
    found = command.search(result.stdout + result.stderr)
    assert found, f"orch has not printed a command like {command.pattern}: {result}"
    return found[0]


@contextmanager
def rented_servers(
    folder: Path, busybox: str, count: int, programs: Sequence[str], packages: str = "firewalls"
) -> Iterator[RentedServers]:
    """Runs `count` hosts during a block. See `real_hosts` for `programs` and `packages`."""
    playground = Playground(f"hosts-{os.getpid()}", unique_subnet(5), folder, workers=count - 1, datastore="embedded")
    with real_hosts(playground, *programs, packages=packages) as hosts, outside_host(playground) as other:
        yield RentedServers(playground, hosts, other, Path(busybox))
