"""Port reservations and their conflicts with host programs, on loopback."""

import errno
import socket
import subprocess
from collections.abc import Iterator

import pytest

from orch_network.addresses import IPV4, IPV6
from orch_network.host.port_reservations import PortKey, PortReservations
from support.processes import idle_shell

HOST = "127.0.0.1"


@pytest.fixture
def program() -> Iterator[tuple[subprocess.Popen[bytes], PortKey]]:
    """Yields a process that holds a listening port."""
    with socket.create_server((HOST, 0)) as listener, idle_shell(pass_fds=[listener.fileno()]) as running:
        number = listener.getsockname()[1]
        listener.close()
        yield running, (HOST, "tcp", number)


def test_program_keeps_its_port_until_it_exits(program: tuple[subprocess.Popen[bytes], PortKey]) -> None:
    """The conflict names the program, and the port can be reserved after it exits."""
    running, key = program
    reservations = PortReservations()
    assert not reservations.reserve(key, [IPV4])
    assert reservations.conflicts == {key: f"sh (pid {running.pid})"}
    assert reservations.probe(key) == f"sh (pid {running.pid})"
    running.communicate()
    assert reservations.reserve(key, [IPV4])
    assert not reservations.conflicts
    reservations.release(key)


def test_no_program_gets_a_published_port() -> None:
    """Other programs get EADDRINUSE until the port is released."""
    with socket.create_server((HOST, 0)) as server:
        key = (HOST, "tcp", server.getsockname()[1])
        with socket.create_connection(key[::2]) as client:
            server.accept()[0].close()
            client.recv(1)
    reservations = PortReservations()
    assert reservations.reserve(key, [IPV4]), "TIME_WAIT is not a conflict"
    assert reservations.probe(key) == ""
    with pytest.raises(OSError) as caught:  # noqa: PT011
        socket.create_server(key[::2])
    assert caught.value.errno == errno.EADDRINUSE
    reservations.retain([])
    socket.create_server(key[::2]).close()


def test_non_local_address_is_reserved() -> None:
    """The address may move to this node, so no program gets the port on all addresses meanwhile."""
    with socket.create_server(("", 0)) as server:
        key = ("192.0.2.1", "tcp", server.getsockname()[1])
    reservations = PortReservations()
    assert reservations.reserve(key, [IPV4])
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("", key[2]))
    reservations.release(key)


def test_unused_family_is_released() -> None:
    """Moving a port to an IPv4-only network releases its IPv6 socket for the proxy."""
    with socket.create_server((HOST, 0)) as server:
        number = server.getsockname()[1]
    key = ("", "tcp", number)
    reservations = PortReservations()
    assert reservations.reserve(key, [IPV4, IPV6])
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("::1", number), family=socket.AF_INET6)
    assert reservations.reserve(key, [IPV4])
    socket.create_server(("::1", number), family=socket.AF_INET6).close()
    reservations.retain([])
