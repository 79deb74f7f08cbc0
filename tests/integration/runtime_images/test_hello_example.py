import http.client
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path

import yaml

from orch_builder.inputs.contexts import BuildContext
from orch_images.layers.snapshots import Snapshots
from orch_images.store import ImageStore
from orch_runtime.client import RuntimeClient
from orch_runtime.config import ContainerConfig, compile_config
from orch_runtime.names import STATUS_EXITED
from orch_runtime.plan import OverlayRootfs
from support.building import DirectoryBuilder, wait_for_trash
from support.paths import ROOT

HELLO = ROOT / "compose-examples" / "hello"


def poll(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.02)


def answered(port: int, path: str) -> str | None:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else None
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()


def test_hello_example(tmp_path: Path, store: ImageStore, builder: DirectoryBuilder, runtime_socket: str) -> None:
    """The example builds, serves its page, passes its health check and stops on SIGTERM."""
    image = builder.build_directory(HELLO, tag="hello-web:1", named={"host": BuildContext(Path("/usr"))})
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    serve = (HELLO / "serve").read_text().replace("8080", str(port))  # this test uses the host's network
    assert image.config.user == "65534:65534"
    config = ContainerConfig(
        args=["/bin/sh", "-c", serve], env=image.config.env, hostname="hello-task", host_network=True
    )
    snapshots = Snapshots(tmp_path / "snapshots")
    rootfs = OverlayRootfs(store.lower_dirs(image), *snapshots.prepare("hello"))
    plan = compile_config(config, rootfs=rootfs, container_id="hello", user=image.config.user)
    with RuntimeClient(runtime_socket) as client:
        client.run(plan)
        try:
            poll(lambda: answered(port, "/") == "Hello from hello-task\n", "the page")
            stack = yaml.safe_load((HELLO / "stack.yml").read_text())
            kind, *command = stack["services"]["web"]["healthcheck"]["test"]
            assert kind == "CMD"
            healthy = client.exec("hello", [word.replace("8080", str(port)) for word in command])
            assert (healthy.exit_code, healthy.output) == (0, "")
            client.kill("hello", signal.SIGTERM)
            poll(lambda: client.state("hello").status == STATUS_EXITED, "the stop by SIGTERM")
            assert client.state("hello").exit_signal != signal.SIGKILL
        finally:
            client.delete("hello", force=True)
    snapshots.remove("hello")
    wait_for_trash(tmp_path / "snapshots")
    snapshots.close()
