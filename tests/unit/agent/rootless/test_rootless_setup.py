"""The parts of rootless mode that need no kernel support: directories, ID maps and port forwards."""

import json
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_agent.rootless import RootlessError, directories, id_maps, ports, slirp
from orch_agent.rootless.id_maps import Range
from orch_network.protocol import PublishedPort


def test_directories_follow_xdg() -> None:
    """State is stored in the user's data directory and sockets in the runtime directory."""
    assert directories.state_dir({"HOME": "/home/a"}) == Path("/home/a/.local/share/orch")
    assert directories.state_dir({"HOME": "/home/a", "XDG_DATA_HOME": "/data"}) == Path("/data/orch")
    assert directories.run_dir({"XDG_RUNTIME_DIR": "/run/user/7"}) == Path("/run/user/7/orch")


def test_missing_variables_are_reported() -> None:
    """Without a runtime or home directory, the error names the variable and the alternative option."""
    with pytest.raises(RootlessError, match=r"XDG_RUNTIME_DIR is not set.*--run-dir"):
        directories.run_dir({"HOME": "/home/a"})
    with pytest.raises(RootlessError, match=r"HOME is not set.*--state-dir"):
        directories.state_dir({"XDG_DATA_HOME": "relative"})


def test_ranges_are_found_by_name_and_by_number(tmp_path: Path) -> None:
    """The user's subuid(5) lines are matched by name or UID. Other and malformed lines are ignored."""
    file = tmp_path / "subuid"
    file.write_text("root:100:10\n0:300:5\nsomebody:1:2\nroot:x:3\nroot:7\n\nroot:500:0\n")
    assert id_maps.delegated(file, 0) == [Range(100, 10), Range(300, 5)]
    assert id_maps.delegated(tmp_path / "absent", 0) == []


def test_id_maps_are_contiguous() -> None:
    """ID 0 maps to the user, and IDs from 1 map to the delegated ranges without gaps."""
    assert id_maps.map_arguments(1000, [Range(100000, 65536), Range(300000, 10)]) == (
        ["0", "1000", "1", "1", "100000", "65536", "65537", "300000", "10"]
    )


def port(published: int, host_ip: str = "") -> PublishedPort:
    return PublishedPort(
        protocol="tcp",
        published=published,
        network_id="n",
        service_id="s",
        target=80,
        host_ip=host_ip,
        endpoints=(),
    )


class Slirp:
    """A fake slirp4netns API that stores forwards and refuses port 9."""

    def __init__(self, path: Path) -> None:
        self.forwards: dict[int, tuple[str, str, int]] = {}
        self._next = 1
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.bind(str(path))
        self._listener.listen(8)
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        while True:
            try:
                channel, _ = self._listener.accept()
            except OSError:
                return
            with channel:
                channel.sendall(json.dumps(self._answer(json.loads(channel.recv(65536)))).encode())

    def _answer(self, request: dict[str, object]) -> dict[str, object]:
        arguments = request.get("arguments")
        if request["execute"] == "list_hostfwd":
            entries = [
                {"id": number, "proto": protocol, "host_addr": address, "host_port": published}
                for number, (protocol, address, published) in self.forwards.items()
            ]
            return {"entries": entries}
        assert isinstance(arguments, dict)
        if request["execute"] == "remove_hostfwd":
            del self.forwards[arguments["id"]]
            return {"return": {}}
        if arguments["host_port"] == 9:
            return {"error": {"desc": "bad request: add_hostfwd: slirp_add_hostfwd failed"}}
        self.forwards[self._next] = (arguments["proto"], arguments["host_addr"], arguments["host_port"])
        self._next += 1
        return {"return": {"id": self._next - 1}}


@pytest.fixture
def api(tmp_path: Path) -> Iterator[tuple[Path, Slirp]]:
    path = tmp_path / "slirp.sock"
    served = Slirp(path)
    yield path, served
    served.close()


def test_forwards_are_reconciled(api: tuple[Path, Slirp]) -> None:
    """Missing forwards are added, extra ones removed, correct ones kept and refused ones retried."""
    path, served = api
    forwarder = ports.PortForwarder(path, list)
    forwarder.reconcile(ports.desired_forwards([port(8080), port(8081, "127.0.0.1"), port(9)]))
    assert served.forwards == {1: ("tcp", "0.0.0.0", 8080), 2: ("tcp", "127.0.0.1", 8081)}
    assert list(forwarder.reasons([port(8080)])) == []
    assert "port 9 is not published" in forwarder.reasons([port(8080), port(9)])[port(9).service_id]
    forwarder.reconcile(ports.desired_forwards([port(8080), port(8082)]))
    assert served.forwards == {1: ("tcp", "0.0.0.0", 8080), 3: ("tcp", "0.0.0.0", 8082)}
    with pytest.raises(ValueError, match="slirp_add_hostfwd failed"):
        slirp.call(path, "add_hostfwd", proto="tcp", host_addr="127.0.0.1", host_port=9)


def test_refused_port_is_explained() -> None:
    """A port below 1024 needs root. A higher port is probably in use."""
    assert "need root" in ports.refusal_reason(("tcp", "0.0.0.0", 80), "failed")
    assert "another process" in ports.refusal_reason(("tcp", "0.0.0.0", 8080), "failed")


def test_missing_slirp_raises_os_error(tmp_path: Path) -> None:
    """An unreachable slirp4netns raises OSError, which makes the forwarder retry."""
    with pytest.raises(OSError, match=os.strerror(2)):
        slirp.call(tmp_path / "absent.sock", "list_hostfwd")
