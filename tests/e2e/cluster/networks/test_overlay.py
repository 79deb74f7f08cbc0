"""Networks over three nodes: names, virtual addresses, published ports, and their repair."""

import ipaddress
import json
import subprocess
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
lazy import dnslib  # slow to import

from orch_model.templates.placeholders import container_id
from orch_network.errors import ConnectionLost
from orch_proto import objects_pb2, types_pb2
from support.cluster.playground_driver import Playground, wait_for
from support.network.client import NetworkClient
from support.network.netlab import tool

WEB = r"""
services:
  web:
    image: test:1
    command:
      - sh
      - -c
      - |
        mkdir -p /www/cgi-bin
        hostname > /www/name
        printf '#!/bin/sh\nprintf "\\n%%s" $$REMOTE_ADDR\n' > /www/cgi-bin/who
        chmod 755 /www/cgi-bin/who
        exec httpd -f -p 80 -h /www
    ports: [{target: 80, published: PORT}]
    stop_signal: KILL
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
  all:
    image: test:1
    command: [sleep, "1000000"]
    stop_signal: KILL
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
"""


@pytest.fixture(scope="module")
def three(trio: Playground) -> Iterator[Playground]:
    """A manager and two workers with two stacks of the same services, which the tests of this module share."""
    for stack, port in (("one", "8081"), ("two", "8082")):
        trio.deploy(stack, WEB.replace("PORT", port))
    yield trio
    trio.orch("stack", "rm", "one", "two")


def by_node(three: Playground, service: str) -> dict[int, objects_pb2.Task]:
    """Returns the running tasks of a service by node number."""
    numbers = {node.hostname: node.number for node in three.nodes}
    nodes = {item.node.id: item.node for item in three.objects(types_pb2.OBJECT_KIND_NODE)}
    return {numbers[nodes[task.node_id].description.hostname]: task for task in three.running(service)}


def inside(three: Playground, number: int, task: objects_pb2.Task, *command: str) -> str:
    """Runs a command in a task's network and file system, and returns its output."""
    directory = three.node_layout(number).run_dir
    (path,) = directory.glob(f"**/netns/task-{task.id}")
    process = subprocess.run(
        ["nsenter", f"--net={path}", "--", *command], capture_output=True, text=True, timeout=20, check=False
    )
    return process.stdout + process.stderr


def resolve(three: Playground, number: int, task: objects_pb2.Task, name: str) -> set[str]:
    """Resolves a name from inside a task."""
    (path,) = three.node_layout(number).run_dir.glob(f"**/netns/task-{task.id}")
    query = dnslib.DNSRecord.question(name).pack()
    script = (
        "import socket, sys; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(5);"
        f"s.connect(('127.0.0.11', 53)); s.send({query!r}); sys.stdout.write(s.recv(4096).hex())"
    )
    response = subprocess.run(
        ["nsenter", f"--net={path}", "--", "python3", "-c", script], capture_output=True, text=True, check=True
    )
    return {str(record.rdata) for record in dnslib.DNSRecord.parse(bytes.fromhex(response.stdout)).rr}


def address(task: objects_pb2.Task) -> str:
    return task.networks[0].addresses[0].partition("/")[0]


def fetch(three: Playground, number: int, task: objects_pb2.Task, host: str, path: str = "/name") -> str:
    """Fetches a page from inside a task. Returns an empty string on failure."""
    return (
        inside(three, number, task, "curl", "-sS", "-m", "3", "--noproxy", "*", f"http://{host}{path}")
        .strip()
        .replace("::ffff:", "")
        .strip("[]")
    )


def fetch_from_node(three: Playground, number: int, port: int, path: str = "/name") -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{three.node_layout(number).address}:{port}{path}", timeout=3) as response:
            text: str = response.read().decode()
            return text.strip().replace("::ffff:", "").strip("[]")
    except urllib.error.URLError, OSError:
        return ""


def router(three: Playground, number: int, task: objects_pb2.Task) -> str:
    """Returns the path of the router namespace for a task's network on a node."""
    (path,) = three.node_layout(number).run_dir.glob(f"**/netns/net-{task.networks[0].network_id}")
    return str(path)


def remote_routes(three: Playground, number: int, task: objects_pb2.Task) -> set[tuple[str, str]]:
    """Returns a node's remote routes for a task's network as (task address, node address) pairs."""
    path = router(three, number, task)
    output = subprocess.run(
        ["nsenter", f"--net={path}", "--", "ip", "-4", "route", "show", "dev", "vx0"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return {(args[0], args[2]) for args in map(str.split, output.splitlines()) if args[1] == "via"}


def expected_routes(three: Playground, number: int, stack: str) -> set[tuple[str, str]]:
    return {
        (address(task), str(three.node_layout(there).address))
        for service in ("web", "all")
        for there, task in by_node(three, f"{stack}_{service}").items()
        if there != number
    }


def test_tasks_of_a_network_reach_each_other_on_any_node(three: Playground) -> None:
    """Every task is reachable from every node, and DNS lists the tasks of all nodes."""
    everywhere, web = by_node(three, "one_all"), by_node(three, "one_web")
    assert len(everywhere) == 3
    assert len(web) == 2
    names = {number: fetch(three, number, task, address(task)) for number, task in web.items()}
    assert len(set(names.values())) == 2
    for number, task in everywhere.items():
        assert resolve(three, number, task, "tasks.all") == set(map(address, everywhere.values()))
        assert resolve(three, number, task, "tasks.web") == set(map(address, web.values()))
        for there, other in web.items():
            assert fetch(three, number, task, address(other)) == names[there]


def test_network_inspect_lists_tasks(three: Playground) -> None:
    """`orch network inspect` lists the tasks of all nodes. A network in use cannot be removed."""
    (shown,) = json.loads(three.orch("network", "inspect", "one_default").stdout)
    held = {task["addresses"][0].partition("/")[0] for item in shown["services"] for task in item["tasks"]}
    running = [*by_node(three, "one_all").values(), *by_node(three, "one_web").values()]
    assert held == set(map(address, running))
    refused = three.orch("network", "rm", "one_default", ok=False)
    assert refused.status == 1
    assert "used by services one_all, one_web" in refused.stderr


def test_a_virtual_address_spreads_over_the_tasks_of_all_nodes(three: Playground) -> None:
    """A service name resolves to one virtual IP, which reaches every task and preserves the client address."""
    for number, task in by_node(three, "one_all").items():
        (vip,) = resolve(three, number, task, "web")
        assert len({fetch(three, number, task, vip) for _ in range(16)}) == 2
        assert fetch(three, number, task, vip, "/cgi-bin/who") == address(task)


def test_stacks_do_not_see_each_other(three: Playground) -> None:
    """Services with the same name in two stacks are distinct and cannot reach each other."""
    number, task = next(iter(by_node(three, "one_all").items()))
    others = by_node(three, "two_web").values()
    assert resolve(three, number, task, "tasks.web").isdisjoint(map(address, others))
    # Keep outbound traffic from leaving the node.
    three.run_on(number, "ip", "route", "add", "unreachable", "10.0.0.0/8")
    for other in others:
        assert "curl:" in fetch(three, number, task, address(other))
    three.run_on(number, "ip", "route", "delete", "unreachable", "10.0.0.0/8")


def test_every_node_answers_on_a_published_port(three: Playground) -> None:
    """Nodes without a task also respond. A local task sees the client's address, a remote task the ingress node's."""
    web = by_node(three, "one_web")
    client = str(three.layout.gateway)
    for node in three.nodes:
        seen = wait_for(lambda node=node: fetch_from_node(three, node.number, 8081, "/cgi-bin/who"), "a response")  # type: ignore[misc]
        assert seen == (client if node.number in web else str(node.address))


def test_a_task_reaches_a_published_port_of_another_node(three: Playground) -> None:
    """From a task in the routing mesh, a node's address reaches the node itself rather than its router."""
    for number, task in by_node(three, "one_all").items():
        for node in three.nodes:
            assert fetch(three, number, task, f"{node.address}:8082"), (number, node)


LAN = """
services:
  lan:
    image: test:1
    command: ["sh", "-c", "echo $$HOSTNAME > /name; exec httpd -f -p 80 -h /"]
    stop_signal: KILL
    networks: [lan]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
networks:
  lan:
    driver: macvlan
    driver_opts: {parent: eth0}
    ipam: {config: [{subnet: SUBNET, ip_range: RANGE}]}
"""


@pytest.mark.long
def test_macvlan_tasks_join_the_node_subnet(three: Playground) -> None:
    """Macvlan tasks get unique addresses in the nodes' subnet, resolve each other and are reachable from outside."""
    subnet = three.layout.subnet
    upper = next(each for each in subnet.subnets(prefixlen_diff=1) if each.network_address != subnet.network_address)
    stack = LAN.replace("SUBNET", str(subnet)).replace("RANGE", str(upper))
    with three.team("lan"):
        assert "--allow macvlan" in three.deploy("lan", stack, ok=False).stderr
    three.deploy("lan", stack)
    tasks = by_node(three, "lan_lan")
    found = set(map(address, tasks.values()))
    assert len(found) == len(tasks) == 3
    assert all(ipaddress.ip_address(each) in upper for each in found)
    for number, task in tasks.items():
        assert resolve(three, number, task, "lan") == found
        for each in found:
            wait_for(lambda each=each: "curl:" not in fetch(three, number, task, each), f"a response of {each}")  # type: ignore[misc]  # noqa: B023 -- called at once
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for each in found:
        with opener.open(f"http://{each}/name", timeout=5) as response:
            assert response.status == 200
    three.orch("stack", "rm", "lan")


KINDS = """
services:
  many:
    image: test:1
    command: ["sh", "-c", "echo $$HOSTNAME > /name; exec httpd -f -p 80 -h /"]
    stop_signal: KILL
    networks: [back, six, near]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
  fixed:
    image: test:1
    command: ["sh", "-c", "echo fixed > /name; exec httpd -f -p 80 -h /"]
    stop_signal: KILL
    networks: {back: {ipv4_address: 10.66.0.50, aliases: [store]}}
  own:
    image: test:1
    command: ["sh", "-c", "hostname > /name; exec httpd -f -p 8099 -h /"]
    stop_signal: KILL
    network_mode: host
  alone:
    image: test:1
    command: [sleep, "1000000"]
    stop_signal: KILL
    network_mode: none
networks:
  back: {internal: true, ipam: {config: [{subnet: 10.66.0.0/24}]}}
  six: {enable_ipv4: false, enable_ipv6: true}
  near: {external: true}
"""


@pytest.mark.slow
def test_networks_of_every_kind_in_one_stack(three: Playground) -> None:
    """One stack can combine internal, fixed-address, IPv6-only, node-local, host and no networking."""
    three.orch("network", "create", "--driver", "bridge", "near")
    three.deploy("kinds", KINDS)
    many = by_node(three, "kinds_many")
    held = {number: [on.addresses[0].partition("/")[0] for on in task.networks] for number, task in many.items()}
    routes = {on.network_id: layout for layout, on in enumerate(many[1].networks)}
    names = {
        item.network.spec.annotations.name: item.network.id for item in three.objects(types_pb2.OBJECT_KIND_NETWORK)
    }
    back, six, near = (routes[names[name]] for name in ("kinds_back", "kinds_six", "near"))
    for number, task in many.items():
        (vip,) = resolve(three, number, task, "store")
        assert resolve(three, number, task, "tasks.fixed") == {"10.66.0.50"}
        assert fetch(three, number, task, vip) == fetch(three, number, task, "10.66.0.50") == "fixed"
        everywhere = {addresses[back] for addresses in held.values()}
        assert resolve(three, number, task, "tasks.many") == everywhere | {held[number][near]}
        for there, other in many.items():
            assert fetch(three, number, task, f"[{held[there][six]}]") == container_id(other)[:12]
            reached = fetch(three, number, task, held[there][near])
            assert reached == container_id(other)[:12] if there == number else "curl:" in reached
    ((number, _),) = by_node(three, "kinds_own").items()
    assert fetch_from_node(three, number, 8099) == three.node_layout(number).hostname
    ((number, alone),) = by_node(three, "kinds_alone").items()
    assert [line.split(":")[1].strip() for line in inside(three, number, alone, "ip", "-o", "link").splitlines()] == [
        "lo"
    ]
    three.orch("stack", "rm", "kinds")
    three.orch("network", "rm", "near")


@pytest.mark.long
def test_overlay_port_and_mtu_change_with_running_tasks(three: Playground) -> None:
    """Tasks keep running when the overlay port or a node's MTU changes, and their MTU is adjusted."""
    number, task = next(iter(by_node(three, "one_all").items()))
    others = [other for there, other in by_node(three, "one_web").items() if there != number]
    (namespace,) = three.node_layout(number).run_dir.glob(f"**/netns/task-{task.id}")

    def device(path: str | Path, name: str) -> str:
        # Empty while the device is being recreated.
        command = ["nsenter", f"--net={path}", "--", "ip", "-d", "link", "show", name]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def move_to(port: str) -> None:
        three.orch("cluster", "update", "--data-path-port", port)
        for node in three.nodes:
            for stack in ("one", "two"):
                path = router(three, node.number, three.running(f"{stack}_all")[0])
                wait_for(lambda path=path: f"dstport {port}" in device(path, "vx0"), f"port {port}")  # type: ignore[misc]

    try:
        move_to("5789")
        three.run_on(number, "ip", "link", "set", "eth0", "mtu", "1400")
        wait_for(lambda: "mtu 1350" in device(namespace, "eth0"), "the smaller MTU")
        report = json.loads(three.orch("doctor", "network", "--format", "json", ok=False).stdout)
        (narrow,) = [item for item in report["findings"] if item["subject"] in ("mtu", "size", "overlay")]
        assert (narrow["nodes"], narrow["note"]) == ([three.node_layout(number).hostname], True)
        assert "more than 1400 bytes" in narrow["what"]
        for other in others:
            wait_for(lambda other=other: "curl:" not in fetch(three, number, task, address(other)), "a response")  # type: ignore[misc]
    finally:
        three.run_on(number, "ip", "link", "set", "eth0", "mtu", "1500")
        move_to("4789")
    wait_for(lambda: "mtu 1450" in device(namespace, "eth0"), "the old MTU")
    for other in others:
        wait_for(lambda other=other: "curl:" not in fetch(three, number, task, address(other)), "a response")  # type: ignore[misc]


def test_deleted_entries_are_repaired(three: Playground) -> None:
    """One repair pass restores routes, neighbours, forwarding entries and the device, and counts them by kind."""
    number, task = next(iter(by_node(three, "one_all").items()))
    path = router(three, number, task)
    expected = expected_routes(three, number, "one")
    (gone, node), *_ = sorted(expected)
    mac = "02:42:" + ":".join(f"{int(part):02x}" for part in node.split("."))
    (control,) = three.node_layout(number).run_dir.glob("**/network.sock")
    for args, kinds in (
        (["ip", "route", "delete", gone], {"router-route"}),
        (["ip", "route", "add", "10.99.0.1/32", "via", node, "dev", "vx0", "onlink", "proto", "111"], {"stale-route"}),
        (["ip", "neigh", "delete", node, "dev", "vx0"], {"router-neighbour"}),
        (["bridge", "fdb", "delete", mac, "dev", "vx0", "dst", node], {"overlay-forwarding"}),
        (["bridge", "fdb", "add", "02:42:01:02:03:04", "dev", "vx0", "dst", "192.0.2.9"], {"stale-forwarding"}),
        (["ip", "rule", "delete", "priority", "101"], {"router-rule"}),
        (["ip", "link", "set", "vx0", "down"], {"router-link"}),
        (["ip", "link", "delete", "vx0"], {"overlay-link"}),
    ):
        client = NetworkClient(str(control))
        try:
            # The periodic pass may make the repair first, so compare the counters, which include both passes.
            before = Counter(client.stats()["repairs"])
            subprocess.run(["nsenter", f"--net={path}", "--", *args], check=True)
            client.reconcile()
            found = set(Counter(client.stats()["repairs"]) - before)
            assert kinds <= found, (args, found)
            assert not client.reconcile()
        finally:
            client.close()
        assert remote_routes(three, number, task) == expected
    for other in by_node(three, "one_web").values():
        assert "curl:" not in fetch(three, number, task, address(other))


def test_routes_follow_scaling(three: Playground) -> None:
    """After scaling, each node has a route to every running task of another node, and to nothing else."""
    try:
        for count in (1, 3):
            three.orch("service", "scale", f"one_web={count}")
            three.wait_running("one_web", count)
            for number, task in by_node(three, "one_all").items():
                wait_for(
                    lambda number=number, task=task: (
                        not remote_routes(three, number, task) ^ expected_routes(three, number, "one")
                    ),  # type: ignore[misc]
                    f"the routes of node {number}",
                )
    finally:
        three.orch("service", "scale", "one_web=2")
        three.wait_running("one_web", 2)


def test_the_overlay_survives_a_network_process_kill(three: Playground) -> None:
    """Killing the network process leaves routes and traffic intact, and nothing needs repair."""
    number, task = next(iter(by_node(three, "one_all").items()))
    before = expected_routes(three, number, "one")
    wait_for(lambda: remote_routes(three, number, task) == before, "the routes that are wanted")
    others = [other for there, other in by_node(three, "one_web").items() if there != number]
    victim = three.kill("network", number)
    assert all("curl:" not in fetch(three, number, task, address(other)) for other in others)
    wait_for(lambda: three.process("network", number) != victim, "another network process")
    (control,) = three.node_layout(number).run_dir.glob("**/network.sock")

    def repairs() -> list[str] | None:
        try:
            client = NetworkClient(str(control))
        except ConnectionLost:
            return None
        try:
            return ["answered", *(repair["kind"] for repair in client.reconcile())]
        except ConnectionLost:
            return None
        finally:
            client.close()

    assert wait_for(repairs, "the network process' answer") == ["answered"]
    assert remote_routes(three, number, task) == before


def doctor_findings(three: Playground) -> dict[str, list[str]]:
    """Returns the nodes that `orch doctor network` reports, by subject. Ignores external name resolution."""
    result = three.orch("doctor", "network", "--format", "json", ok=False)
    report = json.loads(result.stdout)
    assert result.status == (0 if report["ok"] else 1), result
    assert report["paths"] == 6, result
    return {
        item["subject"]: item["nodes"]
        for item in report["findings"]
        if item["subject"] != "resolver" and not item["note"]
    }


def drop(three: Playground, number: int, hook: str, rule: str) -> None:
    """Adds a firewall rule that drops packets on a node."""
    chain = f"add table ip fault; add chain ip fault {hook} {{ type filter hook {hook} priority 0; }}"
    three.run_on(number, "nft", f"{chain}; add rule ip fault {hook} {rule} drop")


@pytest.mark.long
def test_the_doctor_locates_faults(three: Playground) -> None:
    """The doctor distinguishes blocked VXLAN and manager ports, a firewall, an unreachable resolver and a partition."""
    assert doctor_findings(three) == {}
    namespaces = [path for path in three.node_layout(3).run_dir.glob("**/netns/task-*") if "doctor" not in path.name]
    for namespace in namespaces:
        rule = "add table ip fault; add chain ip fault output { type filter hook output priority 0; }; "
        rule += "add rule ip fault output ip daddr 127.0.0.11 drop"
        subprocess.run(["nsenter", f"--net={namespace}", "--", "nft", rule], check=True)
    drop(three, 1, "input", "tcp dport 2378")
    drop(three, 2, "forward", "iifname orn-*")
    drop(three, 3, "input", "udp dport 4789")
    try:
        found = doctor_findings(three)
    finally:
        for node in three.nodes:
            three.run_on(node.number, "nft", "delete", "table", "ip", "fault")
        for namespace in namespaces:
            subprocess.run(["nsenter", f"--net={namespace}", "--", "nft", "delete table ip fault"], check=True)
    names = {node.number: node.hostname for node in three.nodes}
    assert found == {
        "port": [names[2], names[3]],
        "egress": [names[2]],
        "ports": [names[2]],  # The same rule drops the answers of its published ports.
        "names": [names[3]],
        "overlay": [names[3]],
    }
    three.partition(f"{names[2]}|{names[3]}")
    try:
        assert doctor_findings(three) == {"path": [names[2], names[3]]}
    finally:
        three.heal()
    assert doctor_findings(three) == {}


def test_routers_block_networks_that_their_node_does_not_have(three: Playground) -> None:
    """Every router has an unreachable route for a network without tasks, from its creation to its removal."""
    routers = [path for node in three.nodes for path in node.run_dir.glob("network/netns/net-*")]
    routers = [path for path in routers if "orch-doctor" not in path.name]  # a network check's router comes and goes

    def blocked() -> set[bool]:
        return {"unreachable 198.51.100.0/24" in tool(str(path), "ip", "route") for path in routers if path.exists()}

    three.orch("network", "create", "--subnet", "198.51.100.0/24", "elsewhere")
    try:
        wait_for(lambda: blocked() == {True}, "the subnet is blocked")
    finally:
        three.orch("network", "rm", "elsewhere")
    wait_for(lambda: blocked() == {False}, "the subnet is released")
