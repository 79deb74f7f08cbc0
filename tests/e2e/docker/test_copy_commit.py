"""Copies, changes, exports and commits of containers, whether they run or not."""

import io
import shutil
import signal
import socket
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.commands import records
from support.cluster.interruptions import programs
from support.cluster.node_registry import registry_on_first_node
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli, past, user_env
from support.images.registries import DOCKER_REGISTRY

STACK = """
services:
  app:
    image: test:1
    command: [sh, -c, "echo made >/made; exec sleep 600"]
    stop_grace_period: 0s
    secrets: [key]
    configs: [page]
    volumes: [/data]
secrets: {key: {file: stack.yml}}
configs: {page: {file: stack.yml}}
"""


@pytest.fixture(autouse=True)
def clean_up(docker: DockerCli, playground: Playground) -> Iterator[None]:
    yield
    docker("rm", "-fv", "files", "files_own", ok=False)
    playground.orch("network", "rm", "standalone", ok=False)


def archive_of(name: str, data: bytes) -> bytes:
    with tarfile.open(fileobj=(output := io.BytesIO()), mode="w") as tar:
        info = tarfile.TarInfo(name)
        info.size, info.uid, info.mode = len(data), 7, 0o644
        tar.addfile(info, io.BytesIO(data))
    return output.getvalue()


def download(api: ApiClient, url: str) -> tarfile.TarFile:
    response = api.request("GET", url)
    assert response.status == 200, response
    return tarfile.open(fileobj=io.BytesIO(response.body))


def begin_upload(api: ApiClient, playground: Playground) -> tuple[socket.socket, bytes]:
    """Starts a copy of /slow into the container, and returns its connection and the rest of its archive."""
    archive, client = archive_of("slow", bytes(1 << 20)), api.connect()
    head = f"PUT /containers/files/archive?path=/ HTTP/1.1\r\nHost: x\r\nContent-Length: {len(archive)}\r\n\r\n"
    client.sendall(head.encode() + archive[: 1 << 19])
    wait_for(lambda: "/slow" in DockerCli(playground)("diff", "files").stdout, "the copy to begin")
    return client, archive[1 << 19 :]


def begin_download(api: ApiClient, docker: DockerCli, container: str) -> socket.socket:
    """Starts an export that is larger than all buffers, and returns its connection without reading further."""
    docker("exec", container, "busybox", "truncate", "-s", "200M", "/large")
    client = api.connect()
    client.sendall(f"GET /containers/{container}/export HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    assert client.recv(4096).startswith(b"HTTP/1.1 200")
    return client


def test_copy_before_the_start_and_after_the_exit(docker: DockerCli, api: ApiClient) -> None:
    """The program finds what was copied in, and its output can be copied out."""
    docker("create", "--name=files", "test:1", "cp", "/in", "/out")
    assert api.request("PUT", "/containers/files/archive?path=/", archive_of("in", b"input")).status == 200
    docker("start", "-a", "files")
    assert download(api, "/containers/files/archive?path=/out").getmember("out").size == len(b"input")
    assert docker("diff", "files").stdout == "A /in\nA /out\n"


@pytest.mark.long
def test_a_copy_sees_the_mounts_and_changes_no_state(
    docker: DockerCli, api: ApiClient, playground: Playground, tmp_path: Path
) -> None:
    """Volumes, binds and read-only flags apply, links stay inside, and neither command nor user need exist."""
    (source := tmp_path / "file").write_text("text")
    (bound := tmp_path / "bound").mkdir()
    (bound / "link").symlink_to(source)
    mounts = ("-v", "files_data:/data", "-v", f"{bound}:/bound:ro", "--read-only")
    docker("create", "--name=files", *mounts, "-u", "unknown", "test:1", "missing")
    before = api.get("/containers/files/json")
    playground.orch("cp", str(source), "files:/data/")
    for path in ("/", "/bound"):
        assert "Read-only file system" in docker("cp", str(source), f"files:{path}", ok=False).stderr
    assert docker("cp", "-L", "files:/bound/link", str(tmp_path / "stolen"), ok=False).status
    assert api.request("HEAD", "/containers/files/archive?path=/data/file").status == 200
    assert api.request("HEAD", "/containers/files/archive?path=/data/absent").status == 404
    assert api.get("/containers/files/json") == before
    assert docker("run", "--rm", "-v", "files_data:/data", "test:1", "cat", "/data/file").stdout == "text"
    docker("stop", "files")
    with playground.denying(f"bind-ro:{bound}"):
        assert "ORCHD_DENY" in docker("cp", "files:/bound", "-", ok=False).stderr
    docker("rm", "files")
    docker("volume", "rm", "files_data")


@pytest.mark.long
@pytest.mark.parametrize("state", ["created", "exited"])
def test_a_start_waits_for_a_copy(docker: DockerCli, api: ApiClient, playground: Playground, state: str) -> None:
    """A run begins only when the copy is complete. Other calls share the copy's mounts."""
    docker("create", "--name=files", "test:1", "sh", "-c", "wc -c </slow || true")
    if state == "exited":
        docker("start", "-a", "files")
    client, rest = begin_upload(api, playground)
    with client, ThreadPoolExecutor() as pool:
        earlier = {(task.id, task.desired_state) for task in playground.tasks("files")}
        starting = pool.submit(docker, "start", "-a", "files")
        wait_for(lambda: {(task.id, task.desired_state) for task in playground.tasks("files")} - earlier, "the start")
        assert "bin" in download(api, "/containers/files/export").getnames()
        assert not starting.done()
        client.sendall(rest)
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
        assert starting.result().stdout.strip() == str(1 << 20)


@pytest.mark.long
def test_removal_during_a_copy(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """The container's files go when the copy has ended."""
    docker("create", "--name=files", "test:1", "true")
    layer = playground.node.state_dir / "snapshots" / "tasks" / playground.tasks("files")[0].service_id
    client, rest = begin_upload(api, playground)
    with client:
        docker("rm", "files")
        client.sendall(rest)
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
    wait_for(lambda: not layer.exists(), "the layer's removal")


@pytest.mark.long
def test_a_container_exits_during_a_call(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """Its files stay readable, even on their own file system. A slow export keeps them open here."""
    docker("run", "-d", "--name=files", "--storage-opt=size=32m", "test:1", "sleep", "600")
    (task,) = playground.tasks("files")
    with begin_download(api, docker, "files"):
        docker("kill", "files")
        wait_for(lambda: not list(playground.node.run_dir.glob(f"mounts/layer-*/users/{task.id}")), "the clean-up")
        assert "A /large" in docker("diff", "files").stdout
        docker("rmi", docker("commit", "files").stdout.strip())
    wait_for(lambda: "/mounts/layer-" not in playground.run_on(1, "cat", "/proc/self/mountinfo").stdout, "the unmount")


@pytest.mark.long
def test_a_task_ends_during_an_export(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """A service's task loses its files when it ends, so the archive must not look complete."""
    playground.deploy("files", STACK)
    (task,) = playground.tasks("files_app")
    container = docker("ps", "-q", "--filter=name=files_app").stdout.strip()
    with begin_download(api, docker, container) as client:
        playground.orch("stack", "rm", "--volumes", "--yes", "files")
        wait_for(lambda: not (playground.node.state_dir / "snapshots" / "tasks" / task.id).exists(), "the clean-up")
        rest = b"".join(iter(lambda: client.recv(1 << 20), b""))
    assert not rest.endswith(b"\r\n0\r\n\r\n")


@pytest.mark.long
def test_files_after_a_crash_and_a_reboot(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """A stopped container's files stay within reach, even with a file system of their own."""
    docker("run", "--name=files", "--storage-opt=size=32m", "test:1", "sh", "-c", "head -c 99999 /dev/zero >/kept")
    with begin_upload(api, playground)[0]:
        playground.kill("orchd")
    playground.restart_daemon()
    for is_reboot in (False, True):
        if is_reboot:
            playground.run_on(1, "sync")
            playground.power_off(1)
            playground.start(1)
        playground.recover()
        wait_for(lambda: "A /kept" in docker("diff", "files", ok=False).stdout, "the node to return")
        assert download(api, "/containers/files/archive?path=/kept").getmember("kept").size == 99999
        assert api.get("/containers/files/json", size="1")["SizeRw"] >= 99999
        assert "/mounts/layer-" not in playground.run_on(1, "cat", "/proc/self/mountinfo").stdout
    docker("start", "-a", "files")


@pytest.mark.long
def test_commit(docker: DockerCli, api: ApiClient, playground: Playground, tmp_path: Path) -> None:
    """The image has the container's changes and settings, and it runs, saves and pushes."""
    script = "mkdir -p /old/sub /gone; touch /old/a /gone/a"
    docker("run", "--name=files", "test:1", "sh", "-c", script)
    base = docker("commit", "files").stdout.strip()
    docker("rm", "files")
    script = "rm -r /old /gone; mkdir /old; echo new >/old/b; ln /old/b /old/c; chown 7:8 /old/b"
    docker("run", "--name=files", "-e", "A=1", "-e", "B=1", "-l", "l=v", "-w", "/old", base, "sh", "-c", script)
    query = {"container": "files", "repo": "made", "tag": "2", "author": "me", "comment": "why"}
    changes = 'EXPOSE 81\nCMD ["sh", "-c", "echo $A$B * /gon*; stat -c %u:%g:%h b"]'
    response = api.request("POST", "/commit", {"Env": ["B=2"]}, None, changes=changes, **query)
    assert response.status == 201, response
    image = api.get("/images/made:2/json")
    assert [image[key] for key in ("Id", "Parent", "Author", "Comment")] == [response.json()["Id"], base, "me", "why"]
    assert (image["Config"]["Labels"]["l"], image["Config"]["ExposedPorts"]["81/tcp"]) == ("v", {})
    assert docker("commit", "-c", "RUN true", "files", ok=False).status
    assert docker("commit", "files", "Invalid", ok=False).status
    docker("rm", "files")
    docker("save", "-o", str(tmp_path / "image.tar"), "made:2")
    docker("rmi", "made:2", base)
    docker("load", "-i", str(tmp_path / "image.tar"))
    assert docker("run", "--rm", "made:2").stdout == "12 b c /gon*\n7:8:2\n"
    if DOCKER_REGISTRY is not None:
        with registry_on_first_node(playground) as registry:
            docker("tag", "made:2", name := f"{registry.host}/made:2")
            docker("push", name)
    docker("rmi", "-f", image["Id"])
    assert "commit made:2 from files" in str(records(playground))


@pytest.mark.long
@pytest.mark.parametrize("userns", [False, True])
def test_export_and_commit_of_a_task(
    docker: DockerCli, api: ApiClient, playground: Playground, tmp_path: Path, *, userns: bool
) -> None:
    """Neither has the task's volumes, secrets or configs, or the node's files. The task runs on."""
    playground.deploy("files", STACK.replace("    secrets: [", f"    x-orch: {{userns: {userns}}}\n    secrets: ["))
    task = docker("ps", "-q", "--filter=name=files_app").stdout.strip()
    docker("exec", task, "sh", "-c", "touch /data/file; until [ -s /made ]; do :; done")
    docker("commit", task, "made:1")
    docker("save", "-o", str(tmp_path / "image.tar"), "made:1")
    digest = api.get("/images/made:1/json")["RootFS"]["Layers"][-1].removeprefix("sha256:")
    with tarfile.open(tmp_path / "image.tar") as saved:
        layer = tarfile.open(fileobj=saved.extractfile(f"blobs/sha256/{digest}"))  # noqa: SIM115
        assert [(each.name, each.uid) for each in layer if not each.isdir()] == [("made", 0)]
    exported = download(api, f"/containers/{task}/export")
    assert exported.getmember("made").uid == 0
    own = {".dockerenv", "etc/hosts", "etc/mtab", "run/secrets/key", "page", "data/file", "proc/1", "dev/null"}
    assert {"bin/sh", *own} & set(exported.getnames()) == {"bin/sh"}
    docker("exec", task, "true")
    playground.orch("stack", "rm", "--volumes", "--yes", "files")
    docker("rmi", "made:1")


@pytest.mark.long
def test_a_member_stays_within_the_team(docker: DockerCli, playground: Playground, tmp_path: Path) -> None:
    """The rules for image names and for others' containers also hold while a container does not run."""
    docker("run", "--name=files", "--network=none", "-v", f"{tmp_path}:/host", "test:1", "true")
    with playground.team("files", kept=["files"]):
        env = user_env(playground, tmp_path, "finn", "--team=files")
        docker("run", "--name=files_own", "--network=none", "test:1", "true", env=env)
        assert "team files builds only" in docker("commit", "files_own", "test:1", env=env, ok=False).stderr
        docker("commit", "files_own", "files_image", env=env)
        docker("rmi", "files_image")
        assert "no such container" in docker("cp", "files:/host", "-", env=env, ok=False).stderr.lower()


@pytest.mark.long
def test_commit_keeps_exposed_ports_and_both_are_events(docker: DockerCli, api: ApiClient) -> None:
    """A port need not be published to reach the image, and a container need not run to have events."""
    container = docker("run", "-d", "--name=files", "--expose=99", "-p", "81/udp", "test:1", "true").stdout.strip()
    docker("wait", "files")
    image = docker("commit", "files").stdout.strip()
    assert {"99/tcp", "81/udp"} <= api.get(f"/images/{image}/json")["Config"]["ExposedPorts"].keys()
    docker("rmi", image)
    download(api, "/containers/files/export")
    events = past(api, 1, container=[container], event=["commit", "export"])
    assert [each["Action"] for each in events] == ["commit", "export"]


@pytest.mark.slow
def test_an_interrupted_commit_resumes_the_container(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """The commit ends with its client, however long it would still take, and leaves no image."""
    docker("run", "-d", "--name=files", "--stop-timeout=0", "test:1", "sleep", "600")
    docker("exec", "files", "busybox", "truncate", "-s", "4G", "/large")
    with api.connect() as connection:
        connection.sendall(b"POST /commit?container=files&repo=unfinished HTTP/1.1\r\nHost: orch\r\n\r\n")
        wait_for(lambda: programs(playground, 1, "pack_worker"), "the commit")[0].send(signal.SIGSTOP)
        wait_for(lambda: api.get("/containers/files/json")["State"]["Paused"], "the pause")
    wait_for(lambda: not api.get("/containers/files/json")["State"]["Paused"], "the container to run again")
    assert not programs(playground, 1, "pack_worker")
    assert not docker("images", "-q", "unfinished").stdout


@pytest.mark.long
def test_a_commit_that_orchd_does_not_survive(docker: DockerCli, playground: Playground) -> None:
    """The container runs again, unless a user has paused it."""

    def is_paused(name: str) -> str:
        return docker("inspect", "-f", "{{.State.Paused}}", name, ok=False).stdout.strip()

    for name in ("files", "files_own"):
        docker("run", "-d", f"--name={name}", "--stop-timeout=0", "test:1", "sleep", "600")
    docker("pause", "files_own")
    docker("exec", "files", "busybox", "dd", "if=/dev/zero", "of=/large", "bs=1M", "count=400")
    with ThreadPoolExecutor() as pool:
        pool.submit(docker, "commit", "files", ok=False)
        helper = wait_for(lambda: programs(playground, 1, "pack_worker"), "the commit")[0]
        helper.send(signal.SIGSTOP)
        wait_for(lambda: is_paused("files") == "true", "the pause")
        playground.kill("orchd")
        helper.kill()
    playground.restart_daemon()
    playground.recover()
    wait_for(lambda: is_paused("files") == "false", "the container to run again")
    docker("exec", "files", "true")
    assert is_paused("files_own") == "true"
    docker("unpause", "files_own")


@pytest.mark.long
def test_a_copy_stops_at_the_limit_of_the_layer(docker: DockerCli, api: ApiClient) -> None:
    """A file that does not fit is refused before it is written. The limit does not apply to volumes."""
    docker("create", "--name=files", "-v", "/data", "test:1", "ls", "/")
    info = tarfile.TarInfo("huge")
    info.size = defaults.STORAGE_SIZE_BYTES
    for path, reason in (("/", b"storage_opt.size"), ("/data", b"it is truncated")):
        assert reason in api.request("PUT", f"/containers/files/archive?path={path}", info.tobuf() + bytes(9999)).body
    assert "huge" not in docker("start", "-a", "files").stdout


@pytest.mark.long
def test_simultaneous_copies_share_the_limit(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """Of two copies into a stopped container that fit one at a time, the second is refused."""
    if shutil.disk_usage(playground.node.state_dir).free < 2 * defaults.STORAGE_SIZE_BYTES:
        pytest.skip("the node's disk is too small")
    filled_bytes = defaults.STORAGE_SIZE_BYTES - (1900 << 10)
    docker("run", "--name=files", "test:1", "busybox", "fallocate", "-l", str(filled_bytes), "/big")
    first, rest = begin_upload(api, playground)
    with first, ThreadPoolExecutor() as pool:
        second = pool.submit(api.request, "PUT", "/containers/files/archive?path=/", archive_of("late", bytes(1 << 20)))
        wait([second], timeout=2)  # It has the time to overtake the first, unless it waits for its turn.
        first.sendall(rest)
        assert b" 200 " in first.recv(4096)
        assert b"storage_opt.size" in second.result().body


@pytest.mark.guarantee("nothing is accepted silently")
@pytest.mark.slow
def test_a_damaged_archive_is_never_a_success(docker: DockerCli, api: ApiClient) -> None:
    """Copies, builds, imports and loads report a damaged, erased or missing header."""
    docker("create", "--name=files", "test:1", "true")
    first, second = archive_of("Dockerfile", b"FROM test:1")[:1024], archive_of("b", b"b")
    for rest in (b"X" + second[1:], bytes(512) + second[512:], b""):
        assert api.request("PUT", "/containers/files/archive?path=/", first + rest).status == 400
        for url in ("/build", "/images/create?fromSrc=-", "/images/load"):
            assert b"tar archive is malformed" in api.request("POST", url, first + rest).body
