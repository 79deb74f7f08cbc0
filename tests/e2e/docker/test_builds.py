"""Classic builds through the Docker Engine API."""

import asyncio
import base64
import bz2
import functools
import gzip
import http.server
import json
import lzma
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from orch import Principal, UserRole
from orch_gateway.backend import Backend, Upstreams
from orch_gateway.docker.app import add_docker_api
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.docker.clients import ApiClient, DockerCli
from support.images.archives import entry, symlink, tar
from support.images.registries import USER

CLASSIC = {"DOCKER_BUILDKIT": "0"}


def context(dockerfile: str, *entries: Any) -> bytes:
    return tar(entry("Dockerfile", dockerfile.encode()), *entries)


def build(api: ApiClient, archive: bytes, headers: dict[str, str] | None = None, **query: Any) -> str:
    """Returns the text of a build, with its error if it fails."""
    response = api.request("POST", "/build", archive, headers, **query)
    messages = map(json.loads, response.body.splitlines())
    return "".join(each.get("stream") or each.get("error") or each.get("message", "") for each in messages)


def leftovers(playground: Playground) -> list[Path]:
    contexts = playground.node.state_dir / "images" / "build-contexts"
    return [path for path in contexts.glob("*/") if not (path / "index.json").exists()]


@pytest.mark.long
def test_standard_error_is_red(api: ApiClient) -> None:
    """Only the lines of standard error are, including a last one without a newline."""
    text = build(api, context("FROM test:1\nRUN echo out; echo one >&2; printf two >&2; false\n"))
    assert "\x1b[91mone\n\x1b[0m" in text
    assert "\x1b[91mtwo\n\x1b[0m" in text
    assert (text.count("\x1b[91m"), text.count("out\n")) == (2, 1)


def test_output_is_dockers(api: ApiClient) -> None:
    """Every instruction is a step, the second build is cached, and the image has its names."""
    archive = context("FROM test:1\nARG who=me\nRUN echo $who\n")
    response = api.request("POST", "/build?t=built&t=built:2&nocache=1&memory=9", archive)
    image_id = api.get("/images/built:2/json")["Id"]
    assert response.headers["Transfer-Encoding"] == "chunked"
    assert [*map(json.loads, response.body.splitlines())] == [
        {"stream": "[Warning] the option memory has no effect on orch's builder\n"},
        {"stream": "Step 1/3 : FROM test:1\n"},
        {"stream": "Step 2/3 : ARG who=me\n"},
        {"stream": "Step 3/3 : RUN echo $who\n"},
        {"stream": "me\n"},
        {"aux": {"ID": image_id}},
        {"stream": f"Successfully built {image_id[7:19]}\n"},
        {"stream": "Successfully tagged built:latest\n"},
        {"stream": "Successfully tagged built:2\n"},
    ]
    assert build(api, archive, buildargs={"who": None}).count(" ---> Using cache\n") == 2
    assert build(api, archive, q="1") == f"{image_id}\n"
    assert api.request("DELETE", f"/images/{image_id}", force="1").status == 200


@pytest.mark.long
def test_docker_builds_and_runs(each_docker: DockerCli, tmp_path: Path) -> None:
    """Options reach the steps, and files that the client sends despite .dockerignore stay out of the image."""
    (tmp_path / "other").write_text(
        "FROM test:1 AS a\nARG x\nCOPY . /src\nRUN (echo $x; ls -A /src; grep db /etc/hosts; ulimit -n) >/out\nFROM b\n"
    )
    (tmp_path / ".dockerignore").write_text("other\n.dockerignore\n")
    (tmp_path / "data").write_bytes(bytes(30_000_000))
    options = "-t made:1 --target a --build-arg x=1 --label l=2 --add-host db:10.0.0.1 --ulimit nofile=99"
    each_docker("build", *options.split(), "-f", str(tmp_path / "other"), str(tmp_path), env=CLASSIC)
    assert each_docker("run", "--rm", "made:1", "cat", "/out").stdout.split() == ["1", "data", "10.0.0.1", "db", "99"]
    assert each_docker("inspect", "-f", "{{.Config.Labels.l}}", "made:1").stdout == "2\n"
    each_docker("rmi", "-f", "made:1")


@pytest.mark.long
def test_failures_say_why(api: ApiClient) -> None:
    """What is wrong with a request is its status. A failed step ends the stream, with its output even if quiet."""
    fine = context("FROM test:1\n")
    for archive, query, status, reason in (
        (fine, "squash=1", 501, "multi-stage"),
        (fine, "version=2", 501, "DOCKER_BUILDKIT=0"),
        (fine, "networkmode=own", 400, "default, host, none"),
        (fine, "platform=foo", 400, "platform"),
        (fine, "labels=[", 400, "labels"),
        (fine, "t=UP/UP", 400, "UP"),
        (fine, "remote=/etc", 400, "URL"),
        (fine, "dockerfile=absent", 400, "Cannot locate specified Dockerfile"),
        (context("FORM x\n"), "", 400, "Dockerfile:1"),
        (b"not an archive" * 1_000_000, "", 400, "archive"),
    ):
        response = api.request("POST", f"/build?{query}", archive)
        assert (response.status, reason in response.json()["message"]) == (status, True), response
    failed = build(api, context("FROM test:1\nRUN echo why; exit 3\n"), q="1")
    assert failed.endswith("why\nThe command '/bin/sh -c echo why; exit 3' returned a non-zero code: 3")


@pytest.mark.long
@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_archive_stays_in_its_context(api: ApiClient, tmp_path: Path, compress: Callable[[bytes], bytes]) -> None:
    """Neither links nor ``..`` read or write the node's files."""
    (secret := tmp_path / "secret").write_text("FROM secret\n")
    hostile = [symlink("out", str(tmp_path)), entry("out/new", b"x"), symlink("linked", str(secret))]
    archive = compress(context("FROM scratch\nCOPY out/new /\n", *hostile, entry(f"../../..{tmp_path}/up", b"x")))
    assert "Successfully built" in build(api, archive)
    for name in ("linked", "out/secret", str(secret), f"{'../' * 12}{secret}"):
        assert "Cannot locate" in build(api, archive, dockerfile=name)
    assert list(tmp_path.iterdir()) == [secret]
    api.request("POST", "/images/prune")


@pytest.mark.long
def test_disconnect_cancels(playground: Playground, api: ApiClient) -> None:
    """Nothing remains of a build whose client leaves during the upload or during a step."""
    archive = context("FROM test:1\nRUN echo running; sleep 999\n")
    for missing_bytes in (1, 0):
        with api.connect() as client:
            head = f"POST /build?t=gone HTTP/1.1\r\nHost: x\r\nContent-Length: {len(archive) + missing_bytes}\r\n\r\n"
            client.sendall(head.encode() + archive)
            wait_for(lambda: leftovers(playground), "the context")
            with client.makefile("rb") as lines:
                assert missing_bytes or b'{"stream":"running\\n"}\n' in lines
        wait_for(lambda: not leftovers(playground), "the end of the build")
    assert api.request("GET", "/images/gone/json").status == 404


@pytest.mark.long
def test_remote_contexts_and_limited_users(playground: Playground, api: ApiClient, tmp_path: Path) -> None:
    """A URL may name an archive, a Dockerfile or a repository. A team limits names and the node's network."""
    (tmp_path / "a.tgz").write_bytes(gzip.compress(context("FROM scratch\nLABEL from=archive\n")))
    (tmp_path / "text").write_text("FROM scratch\nLABEL from=text\n")
    script = "git init -q r; cd r; mkdir d; echo FROM scratch AS git >d/Dockerfile; git add .; "
    script += "git -c user.name=a -c user.email=a@b commit -qm a; git clone -q --bare . ../r.git"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    daemon = ["git", "daemon", "--export-all", "--listen=127.0.0.1", "--port=19418", f"--base-path={tmp_path}"]
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    server = on_node(playground.node, lambda: http.server.HTTPServer(("127.0.0.1", 0), handler))
    url = f"http://127.0.0.1:{server.server_port}"

    async def as_limited_user() -> None:
        app, backend = (
            web.Application(),
            Backend(Upstreams(api.path.parent, api.path.parent), Principal("lim", UserRole.DEPLOY, "kiln")),
        )
        add_docker_api(app, lambda _http: backend)
        async with test_utils.TestClient(test_utils.TestServer(app)) as client:
            for query, answer in (
                ("t=bank", "team kiln builds only"),
                ("networkmode=host", "host's network needs"),
                (f"remote={url}/text", "download failed"),
                ("t=kiln_web", "Successfully tagged"),
            ):
                response = await client.post(f"/build?{query}", data=context("FROM test:1\nRUN true\n"))
                assert answer in await response.text()

    with server, on_node(playground.node, lambda: subprocess.Popen(daemon, start_new_session=True)) as git:
        threading.Thread(target=server.serve_forever).start()
        try:
            assert "LABEL from=archive" in build(api, b"", remote=f"{url}/a.tgz")
            assert "LABEL from=text" in build(api, b"", remote=f"{url}/text")
            wait_for(lambda: "AS git" in build(api, b"", remote="git://127.0.0.1:19418/r.git#:d"), "the git server")
            with playground.team("kiln"):
                asyncio.run(as_limited_user())
        finally:
            server.shutdown()
            git.terminate()
    api.request("DELETE", "/images/kiln_web")
    api.request("POST", "/images/prune")


@pytest.mark.long
@pytest.mark.needs("docker-registry")
def test_base_image_uses_the_clients_login(playground: Playground, api: ApiClient, busybox: str) -> None:
    """The header has the logins for all of a user's registries, so it can be long."""
    with registry_on_first_node(playground, requires_login=True) as real:
        on_node(playground.node, lambda: real.push("base", "1", busybox_image(busybox, "build")))
        archive = context(f"FROM {real.host}/base:1\n")
        logins = {f"https://{real.host}/v1/": USER, "other.example": ("a", "b" * 12_000)}
        config = json.dumps({host: {"username": name, "password": word} for host, (name, word) in logins.items()})
        assert "Successfully" not in build(api, archive)
        header = {"X-Registry-Config": base64.urlsafe_b64encode(config.encode()).decode()}
        assert "Successfully" in build(api, archive, header)
        assert api.request("DELETE", f"/images/{real.host}/base:1").status == 200
