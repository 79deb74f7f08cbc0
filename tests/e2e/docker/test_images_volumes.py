"""Images, registries and volumes through the Docker Engine API, with real clients and a real registry."""

import asyncio
import base64
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import test_utils, web

import orch
from orch import Principal
from orch_gateway.backend import Backend, Upstreams
from orch_gateway.docker.app import add_docker_api
from orch_model.labels import NAMESPACE_LABEL
from orch_rpc.callers import UserRole
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.docker.clients import ApiClient, DockerCli
from support.images.archives import entry, tar
from support.images.registries import DOCKER_REGISTRY, USER

pytestmark = pytest.mark.slow


def auth_header(password: str = USER[1]) -> dict[str, str]:
    auth = json.dumps({"username": USER[0], "password": password})
    return {"X-Registry-Auth": base64.urlsafe_b64encode(auth.encode()).decode().rstrip("=")}


@pytest.fixture(scope="module")
def registry(playground: Playground, busybox: str) -> Iterator[str]:
    """The host of a registry that requires a login and has ``app:1``."""
    if DOCKER_REGISTRY is None:
        pytest.skip("docker-registry is not installed")
    with registry_on_first_node(playground, requires_login=True) as real:
        on_node(playground.node, lambda: real.push("app", "1", busybox_image(busybox, "gateway")))
        yield real.host


def test_pull_and_push_use_the_clients_login(each_docker: DockerCli, api: ApiClient, registry: str) -> None:
    """The digests of /distribution, pull, inspect and push agree, and failures have Docker's status codes."""
    docker, name, copy = each_docker, f"{registry}/app:1", f"{registry}/copy"
    assert api.request("POST", "/auth", {"username": "a", "password": "b", "serveraddress": registry}).status == 401
    assert api.request("POST", "/images/create", None, auth_header(), fromImage=name, tag="absent").status == 404
    for dummy in ("placeholder", "AAAA", "NQ=="):
        anonymous = api.request("POST", "/images/create", None, {"X-Registry-Auth": dummy}, fromImage=name)
        assert anonymous.body == api.request("POST", "/images/create", fromImage=name).body
    described = api.request("GET", f"/distribution/{name}/json", None, auth_header()).json()
    digest = described["Descriptor"]["digest"]
    assert [platform["os"] for platform in described["Platforms"]] == ["linux"]
    docker("login", registry, "-u", USER[0], "--password-stdin", stdin=USER[1])
    assert f"Pull complete\nDigest: {digest}\nStatus: Downloaded newer image" in docker("pull", name).stdout
    assert api.get(f"/images/{name}/json")["RepoDigests"] == [f"{registry}/app@{digest}"]
    docker("tag", name, f"{copy}:2")
    assert f"2: digest: {digest}" in docker("push", "--all-tags", copy).stdout
    pushed = api.request("POST", f"/images/{copy}/push", None, auth_header(), tag="2").body.splitlines()
    assert json.loads(pushed[-1])["aux"] == {"Tag": "2", "Digest": digest, "Size": described["Descriptor"]["size"]}
    docker("logout", registry)
    assert docker("push", f"{copy}:2", ok=False).status == 1
    image_id = api.get(f"/images/{name}/json")["Id"]
    assert api.request("DELETE", f"/images/{image_id}").status == 409
    assert "Deleted: sha256:" in docker("rmi", f"{copy}:2", image_id).stdout


def test_import_save_prune_and_load(docker: DockerCli, api: ApiClient, tmp_path: Path) -> None:
    """An image survives a round trip through an archive, and a prune removes only what its filters select."""
    rootfs, archive = tmp_path / "rootfs.tar", str(tmp_path / "saved.tar")
    rootfs.write_bytes(tar(entry("data", os.urandom(9_000_000))))
    image_id = docker("import", "-c", "LABEL trip=1", str(rootfs), "trip:1").stdout
    assert docker("images", "-q", "--no-trunc", "tri*").stdout == image_id
    assert docker("images", "-q", "--filter", "label=trip", "--filter", "dangling=true").stdout == ""
    assert docker("history", "--format", "{{.Size}}", "trip:1").stdout.split()[-1] == "9MB"
    docker("tag", "trip:1", "127.0.0.1:1/trip:1")
    for name in ("trip:1", "127.0.0.1:1/trip:1"):
        assert not docker("service", "create", "-d", "--name", "trip", "--replicas", "0", name).stderr
        assert api.get("/services/trip")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == name
        docker("service", "rm", "trip")
    docker("rmi", "127.0.0.1:1/trip:1")
    docker("save", "-o", archive, "trip")
    prune = ("image", "prune", "-af", "--filter", "label=trip")
    assert "trip" not in docker(*prune, "--filter", "until=1h").stdout
    assert docker(*prune).stdout.count("untagged: ") == 1
    assert "No such image" in docker("image", "inspect", "trip:1", ok=False).stderr
    assert docker("load", "-i", archive).stdout == "Loaded image: trip:1\n"
    assert docker("image", "inspect", "-f", "{{.Id}}", "trip:1").stdout == image_id
    assert "malformed" in api.request("POST", "/images/load", b"not an archive").json()["error"]
    docker("tag", "trip:1", "other:1")
    loaded = api.request("POST", "/images/load", Path(archive).read_bytes())
    assert (loaded.headers["Transfer-Encoding"], loaded.json()) == ("chunked", {"stream": "Loaded image: trip:1\n"})
    docker("rmi", "trip:1", "other:1")


def test_volume_prune_spares_named_volumes(docker: DockerCli, api: ApiClient) -> None:
    """Named volumes need --all, and a volume with an excluded label stays even then."""
    only = ("--filter", "label=prune")
    anonymous = docker("volume", "create", "--label", "prune").stdout
    docker("volume", "create", "--label", "prune", "anon-named")
    docker("volume", "create", "--label", "prune", "--label", "keep", "kept")
    assert anonymous in docker("volume", "prune", "-f", *only).stdout
    assert docker("volume", "ls", "-q", *only).stdout.split() == ["anon-named", "kept"]
    docker("volume", "prune", "-af", *only, "--filter", "label!=keep")
    assert docker("volume", "ls", "-q", *only).stdout.split() == ["kept"]
    docker("volume", "rm", "kept")
    assert api.request("DELETE", "/volumes/kept").status == 404


def test_driver_options_are_checked(playground: Playground, docker: DockerCli, api: ApiClient) -> None:
    """Options obey a team's permissions, never show a password, go with their volume and cannot hide existing data."""
    create = ("volume", "create", "opts", "-o", "device=/x", "-o")
    refusals = (("type=nfs", "network-volumes"), ("type=proc", "privileged"), ("size=1", "not an option"))
    with playground.team("opts"):
        for options, reason in refusals:
            assert reason in docker(*create, options, ok=False).stderr
    assert "bind mount" in docker(*create, "type=tmpfs", "-o", "o=bind", ok=False).stderr
    docker(*create, "type=tmpfs", "-o", "o=password=x")
    assert api.get("/volumes/opts")["Options"] == {"type": "tmpfs", "device": "/x", "o": "password=(hidden)"}
    docker("volume", "rm", "opts")
    assert api.request("POST", "/volumes/create", {"Name": "opts"}).json()["Options"] is None
    assert "other options" in docker(*create, "type=tmpfs", ok=False).stderr
    docker("volume", "rm", "opts")


@pytest.mark.long
def test_a_service_mounts_a_created_volume(clean: Playground, api: ApiClient) -> None:
    """The task gets the volume's file system, and the volume is safe from a prune even without tasks."""
    clean.orch("volume", "create", "made", "--label", "made", "-o", "type=tmpfs", "-o", "device=made-fs")
    service = "{image: 'test:1', init: true, command: sleep 1000, volumes: ['made:/made']}"
    clean.deploy("mounts", f"services: {{a: {service}}}\nvolumes: {{made: {{external: true}}}}\n")
    assert "made-fs /made tmpfs" in clean.orch("exec", "mounts_a", "cat", "/proc/mounts").stdout
    assert json.loads(clean.orch("volume", "inspect", "made").stdout)[0]["UsedBy"] == ["mounts_a.1"]
    assert api.request("DELETE", "/volumes/made").status == 409
    clean.orch("service", "scale", "mounts_a=0")
    wait_for(lambda: api.get("/volumes", filters={"dangling": ["1"], "label": ["made"]})["Volumes"], "the task's end")
    prune = ("volume", "prune", "--all", "--filter", "label=made")
    assert "Deleted" not in clean.orch(*prune, "-y").stdout
    clean.orch("stack", "rm", "mounts")
    assert "--yes" in clean.orch(*prune, "-f", ok=False).stderr
    assert "Deleted: made" in clean.orch(*prune, "-y").stdout


def test_there_are_no_plugins(docker: DockerCli) -> None:
    """The list is empty."""
    assert docker("plugin", "ls", "-q").stdout == ""


def test_disk_usage_measures_volumes(docker: DockerCli, api: ApiClient) -> None:
    """Each volume has its own size."""
    path = api.request("POST", "/volumes/create", {"Name": "sized"}).json()["Mountpoint"]
    Path(path, "data").write_bytes(os.urandom(1 << 20))
    (size,) = [each["UsageData"]["Size"] for each in api.get("/system/df")["Volumes"] if each["Name"] == "sized"]
    assert 1 << 20 <= size < 2 << 20
    assert "sized" in docker("system", "df", "-v").stdout
    docker("volume", "rm", "sized")


def login_owners(playground: Playground) -> list[str]:
    return playground.orch("registry", "ls", "--format", "{{.Stack}}{{.Service}}").stdout.split()


def login_times(playground: Playground) -> list[int]:
    async def read() -> list[int]:
        async with orch.connect(str(playground.node.manager_socket)) as cluster:
            return [login.updated_at_unix_ms for login in await cluster.registries.list()]

    return asyncio.run(read())


@pytest.mark.long
def test_credentials_belong_to_a_service_or_stack(clean: Playground, docker: DockerCli, registry: str) -> None:
    """Nodes pull with the credentials of --with-registry-auth, which are removed with their owner."""
    name, service = f"{registry}/app:1", "s" * 63
    stack = clean.file(f"services: {{web: {{image: '{name}', init: true}}}}")
    docker("login", registry, "-u", USER[0], "--password-stdin", stdin=USER[1])
    assert docker("service", "create", "-d", "--with-registry-auth", f"{name}-absent", ok=False).status == 1
    assert not login_owners(clean)
    docker("service", "create", "-d", "--with-registry-auth", "--init", "--name", service, name)
    clean.wait_running(service, 1)
    api, stored = ApiClient(clean.node.docker_socket), login_times(clean)
    current = api.get(f"/services/{service}")
    assert api.request("POST", "/services/create", current["Spec"], auth_header("other")).status == 409
    assert login_times(clean) == stored
    path = f"/services/{service}/update?version={current['Version']['Index']}"
    assert api.request("POST", path, current["Spec"], auth_header("other")).status == 200
    assert login_times(clean) != stored
    assert login_owners(clean) == [service]
    image_id = docker("images", "-aq", f"{registry}/app").stdout.strip()
    docker("service", "rm", service)
    wait_for(lambda: docker("rmi", image_id, ok=False).status == 0, "the image's removal")
    for _ in range(2):
        docker("stack", "deploy", "--with-registry-auth", "-c", stack, "private")
        clean.wait_running("private_web", 1)
    assert login_owners(clean) == ["private"]
    docker("stack", "rm", "private")
    wait_for(lambda: not login_owners(clean), "the removal of the credentials")
    docker("logout", registry)
    wait_for(lambda: docker("rmi", image_id, ok=False).status == 0, "the image's removal")


def test_a_member_stays_within_the_team(playground: Playground, api: ApiClient, registry: str) -> None:
    """Neither a credentials header nor a volume or image name reaches beyond the user's stacks."""
    template = {"TaskTemplate": {"ContainerSpec": {"Image": f"{registry}/app:1"}}}
    denied: list[tuple[str, object]] = [
        ("/services/create", {"Name": "bank", **template}),
        ("/services/create", {"Name": "silo_a", "Labels": {NAMESPACE_LABEL: "bank"}, **template}),
        ("/volumes/create", {"Name": "bank_data"}),
        ("/volumes/create", {"Name": "silo_nfs", "DriverOpts": {"type": "nfs", "device": ":/"}}),
        ('/volumes/prune?filters={"all":["true"]}', None),
        ("/images/test:1/tag?repo=bank", None),
        ("/images/create?fromSrc=-&repo=bank", None),
    ]

    async def scenario() -> None:
        app, backend = (
            web.Application(),
            Backend(Upstreams(api.path.parent, api.path.parent), Principal("lim", UserRole.DEPLOY, "silo")),
        )
        add_docker_api(app, lambda _http: backend)
        async with test_utils.TestClient(test_utils.TestServer(app), headers=auth_header()) as client:
            for path, body in denied:
                response = await client.post(path, json=body)
                assert response.status == 403, (path, await response.text())
            assert (await client.post("/volumes/create", json={"Name": "silo_own"})).status == 201

    with playground.team("silo"):
        asyncio.run(scenario())
        assert login_owners(playground) == []
        assert api.request("DELETE", "/volumes/silo_own").status == 204
