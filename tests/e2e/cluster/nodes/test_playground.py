"""Playground nodes can be partitioned, delayed, frozen, power-cycled and removed without leaks."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from orch_playground import record, tools
from orch_playground.delay_line import tap_name
from orch_playground.processes import in_network_namespace
from orch_proto import types_pb2
from support import leaks
from support.cluster.playground_driver import (
    ORCH,
    Playground,
    command_line,
    on_node,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.shared_playgrounds import running_playground

pytestmark = pytest.mark.slow

PORT = 9000


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Three running nodes that have not joined a cluster, and no etcd."""
    folder = tmp_path_factory.mktemp("hosts")
    playground = Playground(f"hosts-{os.getpid()}", unique_subnet(5), folder, managers=3, datastore="embedded")
    with running_playground(playground, "--no-cluster"):
        yield playground


@pytest.fixture
def healthy_hosts(hosts: Playground) -> Iterator[Playground]:
    """The three nodes, healed and running after each test."""
    yield hosts
    hosts.clear_faults()


def connection(playground: Playground, client: int, server: int) -> tuple[socket.socket, socket.socket]:
    """Opens a TCP connection between nodes and provides both ends."""
    address = (str(playground.node_layout(server).address), PORT)
    with on_node(playground.node_layout(server), lambda: socket.create_server(address)) as listener:
        listener.settimeout(20)
        near = on_node(playground.node_layout(client), lambda: socket.create_connection(address, 20))
        far = listener.accept()[0]
    for end in (near, far):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        end.settimeout(20)
    return near, far


def datagrams(playground: Playground, node: int) -> socket.socket:
    """Opens a UDP socket on a node."""

    def make() -> socket.socket:
        created = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        created.bind((str(playground.node_layout(node).address), PORT))
        created.settimeout(0.3)
        return created

    return on_node(playground.node_layout(node), make)


def arrives(source: socket.socket, target: socket.socket) -> bool:
    """Returns whether a datagram arrives. Tries three times to allow for address resolution."""
    text = os.urandom(8)
    for _ in range(3):
        source.sendto(text, target.getsockname())
        with contextlib.suppress(TimeoutError):
            while target.recv(100) != text:
                pass
            return True
    return False


def assert_arrives(source: socket.socket, target: socket.socket) -> None:
    wait_for(lambda: arrives(source, target), f"a datagram from {source.getsockname()} at {target.getsockname()}")


def test_every_node_has_a_name_an_address_and_a_daemon(healthy_hosts: Playground) -> None:
    """`exec` runs a command with the node's host name and address, and `orch` there uses the node's daemon."""
    for node in healthy_hosts.nodes:
        assert healthy_hosts.run_on(node.number, "hostname").stdout.strip() == node.hostname
        assert f"inet {node.address}/" in healthy_hosts.run_on(node.number, "ip", "address", "show", "eth0").stdout
        response = healthy_hosts.run_on(node.number, "orch", "node", "info").stdout
        assert node.hostname in response
    rows = healthy_hosts.playground("status").stdout.splitlines()[1:]
    assert [row.split()[0] for row in rows] == ["node-1", "node-2", "node-3"]
    assert all("inactive" in row and row.endswith("ok") for row in rows)


def test_a_partition_stalls_connections_until_healed(healthy_hosts: Playground) -> None:
    """A partition stalls connections in both directions without resetting them. They resume after healing."""
    near, far = connection(healthy_hosts, client=2, server=1)
    third = connection(healthy_hosts, client=3, server=1)
    with near, far, third[0], third[1]:
        healthy_hosts.partition("1,3|2")
        near.sendall(b"there")
        far.sendall(b"back")
        for end in (near, far):
            end.settimeout(0.3)
            with pytest.raises(TimeoutError):
                end.recv(100)
        third[0].sendall(b"x")
        assert third[1].recv(1) == b"x", "nodes on the same side must reach each other"
        healthy_hosts.heal()
        for end, text in ((far, b"there"), (near, b"back")):
            end.settimeout(30)
            assert end.recv(100) == text


def test_a_one_way_partition_lets_the_other_way_through(healthy_hosts: Playground) -> None:
    """`A>B` drops only the traffic from A to B, and `status` shows this for both nodes."""
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 2) as two:
        assert_arrives(first, two)
        assert_arrives(two, first)
        healthy_hosts.partition("node-2>node-1")
        assert not arrives(two, first)
        assert_arrives(first, two)
        status = healthy_hosts.playground("status").stdout.splitlines()
        assert status[1].endswith("cannot receive from node-2")
        assert status[2].endswith("cannot send to node-1")
        assert status[3].endswith("ok")


def test_the_host_reaches_an_isolated_node(healthy_hosts: Playground) -> None:
    """The host can still reach an isolated node's socket and published ports."""
    healthy_hosts.partition("2")
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 2) as two, datagrams(healthy_hosts, 3) as three:
        assert not arrives(two, first)
        assert not arrives(three, two)
        assert_arrives(first, three)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as host:
            host.bind((str(healthy_hosts.layout.gateway), 0))
            host.settimeout(0.3)
            assert_arrives(host, two)
            assert_arrives(two, host)


def test_a_partition_replaces_the_previous_one(healthy_hosts: Playground) -> None:
    """A partition replaces the previous one and survives a power cycle."""
    healthy_hosts.partition("1|2")
    healthy_hosts.partition("2|3")
    healthy_hosts.power_off(3)
    healthy_hosts.start(3)
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 2) as two, datagrams(healthy_hosts, 3) as three:
        assert_arrives(first, two)
        assert not arrives(two, three)
        assert_arrives(first, three)


def round_trip_ms(near: socket.socket, far: socket.socket) -> float:
    """Returns the fastest of three round trips."""
    found = []
    for _ in range(3):
        started = time.monotonic()
        near.sendall(b"x")
        far.sendall(far.recv(1))
        near.recv(1)
        found.append((time.monotonic() - started) * 1000)
    return min(found)


def test_a_delay_is_symmetric_and_lossless(healthy_hosts: Playground) -> None:
    """`delay NODE 40` adds at least 80 ms per round trip, loses no data and does not affect other nodes."""
    healthy_hosts.playground("delay", "node-2", "40ms", "--jitter", "5")
    near, far = connection(healthy_hosts, client=2, server=1)
    with near, far:
        assert round_trip_ms(near, far) >= 80
        content = random.Random(1).randbytes(1_000_000)
        near.settimeout(30)
        received = b""
        with ThreadPoolExecutor(max_workers=1) as thread:
            sending = thread.submit(near.sendall, content)
            while len(received) < len(content):
                received += far.recv(1 << 20)
            sending.result()
        assert received == content
    assert "delayed by 40 to 45 ms" in healthy_hosts.playground("status").stdout
    near, far = connection(healthy_hosts, client=3, server=1)
    with near, far:
        wait_for(lambda: round_trip_ms(near, far) < 80, "a round trip that the delay would not allow")
    healthy_hosts.heal()
    near, far = connection(healthy_hosts, client=2, server=1)
    with near, far:
        wait_for(lambda: round_trip_ms(near, far) < 80, "a round trip that the delay would not allow")


def test_a_delay_combines_with_other_faults(healthy_hosts: Playground) -> None:
    """A delay can be combined with a partition and survives a power cycle."""
    healthy_hosts.playground("delay", "2", "10")
    healthy_hosts.partition("1|2")
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 2) as two:
        assert not arrives(first, two)
        assert not arrives(two, first)
    healthy_hosts.power_off(2)
    healthy_hosts.start(2)
    with datagrams(healthy_hosts, 3) as three, datagrams(healthy_hosts, 2) as two:
        assert_arrives(three, two)
    assert tap_name("node-2") in leaks.links_of(healthy_hosts.layout.switch_path)


def test_a_dead_delay_process_is_reported(healthy_hosts: Playground) -> None:
    """If the delay process is killed, `status` reports that the node is cut off, and why."""
    healthy_hosts.playground("delay", "3", "10")
    for identity in in_network_namespace(healthy_hosts.layout.switch_path):
        identity.kill()
    wait_for(lambda: "delay line died" in healthy_hosts.playground("status").stdout.splitlines()[3], "the sentence")
    healthy_hosts.heal()
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 3) as three:
        assert_arrives(first, three)


def test_only_the_disk_survives_a_power_loss(healthy_hosts: Playground) -> None:
    """A power loss removes a node's processes, network and memory, but keeps its disk, name and address."""
    layout = healthy_hosts.node_layout(2)
    (layout.state_dir / "on-disk").write_text("kept")
    subprocess.run(["sync", layout.state_dir / "on-disk", layout.state_dir], check=True)
    (layout.run_dir / "in-memory").write_text("lost")
    lingering = subprocess.Popen(
        [ORCH, "playground", "exec", "--name", healthy_hosts.name, "node-2", "--", "sleep", "1000"],
        stdin=subprocess.DEVNULL,
    )
    wait_for(lambda: len(healthy_hosts.processes(2)) >= 2, "the command on the node")
    healthy_hosts.power_off(2)
    assert lingering.wait(10) == -signal.SIGKILL
    assert not healthy_hosts.processes(2)
    assert not layout.namespace_path.exists()
    assert not layout.run_dir.exists()
    assert healthy_hosts.playground("status").stdout.splitlines()[2].split()[2] == "off"
    assert "it is off" in healthy_hosts.run_on(2, "true", ok=False).stderr
    assert "it is not running" in healthy_hosts.playground("kill", "2", ok=False).stderr
    healthy_hosts.start(2)
    assert (layout.state_dir / "on-disk").read_text() == "kept"
    with datagrams(healthy_hosts, 1) as first, datagrams(healthy_hosts, 2) as two:
        assert_arrives(first, two)


def test_a_power_loss_closes_no_connection(healthy_hosts: Playground) -> None:
    """The peer of a node that loses power receives neither FIN nor RST."""
    near, far = connection(healthy_hosts, 1, 2)
    with near:
        with far:
            command = [ORCH, "playground", "exec", "--name", healthy_hosts.name, "node-2", "--", "sleep", "1000"]
            holder = subprocess.Popen(command, stdin=far)
        wait_for(lambda: command_line(holder.pid) == ["sleep", "1000"], "the command on the node")
        healthy_hosts.power_off(2)
        holder.wait(10)
        near.settimeout(0)
        with pytest.raises(BlockingIOError):
            near.recv(1)


@pytest.mark.parametrize(("state", "error"), [("dead", "Input/output error"), ("read-only", "Read-only file system")])
def test_a_failed_disk_refuses_writes_until_it_is_healed(healthy_hosts: Playground, state: str, error: str) -> None:
    """The node's daemon keeps running, and `status` shows the fault."""
    path = healthy_hosts.node_layout(2).state_dir / state
    daemon = healthy_hosts.process("orchd", 2)
    healthy_hosts.set_disk(2, state)
    with pytest.raises(OSError, match=error):
        path.touch()
    assert daemon.is_alive()
    assert f"(disk: {state})" in healthy_hosts.playground("status").stdout
    healthy_hosts.set_disk(2, "ok")
    path.touch()


def test_a_hanging_disk_blocks_writes_until_it_is_healed_or_removed(tmp_path: Path) -> None:
    """A power loss and `down` also release the processes that wait for the disk or for its pool."""
    playground = Playground(f"hang-{os.getpid()}", unique_subnet(6), tmp_path)

    def blocked_writers() -> list[subprocess.Popen[bytes]]:
        playground.set_disk(1, "hang")
        directories = (playground.node.state_dir, playground.node.state_dir / "volumes/data/_data")
        writers = [subprocess.Popen(["touch", directory / "file"]) for directory in directories]
        states = [Path(f"/proc/{writer.pid}/status") for writer in writers]
        wait_for(lambda: all("disk sleep" in state.read_text() for state in states), "the writers to block")
        return writers

    with running_playground(playground):
        playground.orch("volume", "create", "--label", "orch.snapshots=btrfs", "data")
        writers = blocked_writers()
        playground.set_disk(1, "ok")
        assert [writer.wait(20) for writer in writers] == [0, 0]
        writers = blocked_writers()
        playground.power_off(1)
        playground.recover()
        writers += blocked_writers()
    for writer in writers:
        writer.wait(20)


@pytest.mark.parametrize(("signal_name", "held_open"), [("KILL", False), ("KILL", True), ("TERM", False)])
def test_only_power_loss_drops_unsynced_data(healthy_hosts: Playground, signal_name: str, *, held_open: bool) -> None:
    """A power cut drops unsynced data, even while an outside process uses the disk. A shutdown keeps the data."""
    layout = healthy_hosts.node_layout(2)
    if not Path("/dev/loop-control").exists():
        pytest.skip("this host has no loop devices")

    def content_after_restart(attempt: int) -> bytes:
        path = layout.state_dir / f"unsynced-{signal_name}-{held_open}-{attempt}"
        with path.open("wb", buffering=0) as file:
            file.write(b"data")
            if not held_open:
                file.close()
            subprocess.run(["sync", layout.state_dir], check=True)
            healthy_hosts.playground("kill", "2", "--signal", signal_name)
            healthy_hosts.start(2)
        return path.read_bytes()

    if signal_name == "TERM":
        assert content_after_restart(0) == b"data"
    else:
        # The kernel may write the data before the power is cut, for example if any program on the host calls sync(2).
        assert any(content_after_restart(attempt) == b"" for attempt in range(3))

    def loop_devices() -> int:
        return subprocess.check_output([tools.find("losetup"), "--list"], text=True).count(str(layout.disk_image))

    wait_for(lambda: loop_devices() == 1, "the release of the old loop device")


def test_a_frozen_node_is_reported_and_resumes(healthy_hosts: Playground) -> None:
    """SIGSTOP freezes a node, `status` shows it immediately, and SIGCONT resumes the same processes."""
    daemon = healthy_hosts.process("orchd", 3)
    healthy_hosts.freeze(3)
    assert daemon.is_stopped()
    assert "stopped" in healthy_hosts.playground("status").stdout.splitlines()[3]
    healthy_hosts.thaw(3)
    assert not daemon.is_stopped()
    assert healthy_hosts.process("orchd", 3) == daemon
    wait_for(lambda: "inactive" in healthy_hosts.playground("status").stdout.splitlines()[3], "the daemon's answer")


def test_start_restarts_only_the_killed_daemon(healthy_hosts: Playground) -> None:
    """`kill --part orchd` kills only the daemon. `start` restarts it and is idempotent."""
    before = healthy_hosts.process("orchd", 1)
    healthy_hosts.playground("kill", "node-1", "--part", "orchd")
    assert not before.is_alive()
    assert healthy_hosts.node_layout(1).namespace_path.exists()
    assert "not running" in healthy_hosts.playground("status").stdout.splitlines()[1]
    assert "node-1 started" in healthy_hosts.playground("start", "1").stdout
    after = healthy_hosts.process("orchd", 1)
    assert "is already running" in healthy_hosts.playground("start", "1").stdout
    assert "All nodes are already running" in healthy_hosts.playground("start").stdout
    assert healthy_hosts.process("orchd", 1) == after


@pytest.mark.parametrize(
    ("words", "part"),
    [
        (("partition", "1|1"), "twice"),
        (("partition", "1>2>3"), "more than one arrow"),
        (("partition", "1,,2|3"), "name is missing"),
        (("partition", "1,2,3"), "does not separate any nodes"),
        (("partition", "1|7"), "cannot find node 7"),
        (("kill", "1", "--signal", "LOUD"), "no such signal"),
        (("kill", "1", "--part", "manager"), "it is not running"),
        (("delay", "2", "soon"), "expected a duration"),
        (("exec", "1"), "no command"),
        (("env",), "no manager responds"),
    ],
)
def test_invalid_arguments_change_nothing(healthy_hosts: Playground, words: tuple[str, ...], part: str) -> None:
    """An invalid node, signal, duration or partition produces one error and injects no fault."""
    result = healthy_hosts.playground(*words, ok=False)
    assert result.status == 1
    assert part in result.stderr
    assert all(row.endswith("ok") for row in healthy_hosts.playground("status").stdout.splitlines()[1:])


def test_down_cleans_up_an_interrupted_up(tmp_path: Path) -> None:
    """`down` removes every link, namespace, process and file, no matter when `up` was killed."""
    playground = Playground(f"half-{os.getpid()}", unique_subnet(1), tmp_path, managers=2)
    playground.down()
    before = leaks.host(playground.layout)
    for delay_s in (0.15, 0.2, 0.25, 0.3, 0.4, 0.6, 1.0):
        process = subprocess.Popen(
            [ORCH, "playground", "up", "--name", playground.name, "--subnet", playground.subnet, "--managers", "2"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        time.sleep(delay_s)
        process.kill()
        process.wait()
        playground.down()
        remaining = leaks.settled_difference(before, lambda: leaks.host(playground.layout))
        assert not remaining, (delay_s, remaining)
        assert not playground.layout.state_root.exists()
        assert not playground.layout.run_root.exists()


def test_down_works_without_the_record(tmp_path: Path) -> None:
    """`down` finds a playground's resources by name if its record is lost."""
    playground = Playground(f"half-{os.getpid()}", unique_subnet(1), tmp_path, managers=2)
    before = leaks.host(playground.layout)
    playground.up("--no-cluster")
    playground.layout.record.unlink()
    assert record.load_or_guess(playground.name).layout.node_count == 2
    playground.down()
    assert not leaks.settled_difference(before, lambda: leaks.host(playground.layout))
    assert not playground.layout.state_root.exists()


STACK = """\
services:
  web:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; while :; do sleep 3600 & wait $!; done']
    deploy:
      replicas: 5
      placement: {max_replicas_per_node: 1}
"""


def test_up_creates_a_cluster(healthy_cluster: Playground) -> None:
    """`up --managers 3 --workers 2` yields five ready nodes, with three managers and one leader."""
    rows = [row.split() for row in healthy_cluster.playground("status").stdout.splitlines()[1:6]]
    assert [row[5] for row in rows] == ["leader", "running", "running", "-", "-"]
    assert {row[4] for row in rows} == {"active"}
    assert {row[6] for row in rows} == {"ready"}
    assert f"unix://{healthy_cluster.node.manager_socket}" in healthy_cluster.playground("env").stdout


def test_every_node_can_run_what_one_node_built(healthy_cluster: Playground) -> None:
    """An image that was built once runs on all nodes of a playground."""
    healthy_cluster.deploy("wide", STACK)
    tasks = healthy_cluster.wait_running("wide_web", 5)
    assert len({task.node_id for task in tasks}) == 5


def test_env_names_a_manager_that_has_a_majority(healthy_cluster: Playground) -> None:
    """`env` selects another manager if the first one is partitioned or powered off."""
    host = f"unix://{healthy_cluster.node.manager_socket}"
    healthy_cluster.partition("node-1")
    wait_for(lambda: host not in healthy_cluster.playground("env", ok=False).stdout, "another manager")
    healthy_cluster.heal()
    healthy_cluster.power_off(1)
    wait_for(lambda: healthy_cluster.playground("env", ok=False).status == 0, "a manager")
    named = healthy_cluster.playground("env").stdout
    assert host not in named
    response = healthy_cluster.orch(
        "node", "ls", env={"ORCH_HOST": named.splitlines()[0].removeprefix("export ORCH_HOST=")}
    )
    assert "node-5" in response.stdout


def test_frozen_containers_resume(healthy_cluster: Playground) -> None:
    """Freezing a node freezes its containers, and SIGCONT resumes the same processes."""
    healthy_cluster.deploy("ice", STACK)
    tasks = healthy_cluster.wait_running("ice_web", 5)
    nodes = {
        first.node.id: first.node.description.hostname for first in healthy_cluster.objects(types_pb2.OBJECT_KIND_NODE)
    }
    (task,) = [task for task in tasks if nodes[task.node_id] == "node-4"]
    process = task_processes([task])[task.id]
    assert process is not None
    healthy_cluster.freeze(4)
    assert process.is_stopped()
    healthy_cluster.thaw(4)
    assert not process.is_stopped()
    assert process.is_alive()
