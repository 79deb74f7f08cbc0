"""``orch run`` with secrets, files of variables and the settings of a service."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import orch
from cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.long

SHOP = """
services:
  web:
    image: shop:1
    init: true
    entrypoint: [env, VIA=entrypoint]
    command: [sleep, "600"]
    environment: {A: service, B: service}
    user: "7"
    working_dir: /bin
    secrets: [password]
    configs: [{source: settings, target: /settings}]
    volumes: ["data:/data"]
    ports: ["18451:80"]
    networks: {default: {aliases: [front]}}
    healthcheck: {test: [CMD, "true"], interval: 1s}
  db: {image: "test:1", init: true, command: [httpd, -f, -h, /etc]}
secrets: {password: {file: password}}
configs: {settings: {content: configured}}
volumes: {data: {}}
"""
SHOW = (
    "echo $VIA $A $B $(id -u) $PWD $(cat /run/secrets/password /settings /version) $(ls -d /data); wget -qO- db/hosts"
)


def _deploy(playground: Playground, folder: Path, text: str, *options: str) -> str:
    (folder / "password").write_text("hidden\n")
    (folder / "stack.yml").write_text(text)
    result = playground.orch("deploy", "--name=shop", *options, str(folder / "stack.yml"))
    return result.stdout + result.stderr


def _user(playground: Playground, folder: Path, name: str, *options: str) -> dict[str, str]:
    env = {"ORCH_CONFIG": str(folder)}
    context = playground.orch("cluster", "user", "add", name, *options, "--output", "-").stdout
    playground.orch("context", "import", name, "-", stdin=context, env=env)
    return env | {"ORCH_HOST": name}


@pytest.fixture(scope="module")
def shop(playground: Playground, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Has the stack `shop`, whose image tag has moved since the deploy."""
    folder = tmp_path_factory.mktemp("shop")
    for version in ("first", "second"):
        (folder / "Dockerfile").write_text(f"FROM test:1\nRUN echo ' {version}' >/version\n")
        playground.orch("build", "-t", "shop:1", str(folder))
        if version == "first":
            _deploy(playground, folder, SHOP)
    yield playground
    playground.orch("stack", "rm", "shop")
    for words in ("volume rm shop_data", "image rm shop:1", "network rm standalone"):
        playground.orch(*words.split(), ok=False)


def test_secret_and_env_file(playground: Playground, tmp_path: Path) -> None:
    """Flags win over files, quotes stay as in Docker, and a secret cannot be removed while a container has it."""
    (tmp_path / "env").write_text('# comment\nA="quoted"\nB=file\nPASSED\nUNSET\n')
    playground.orch("secret", "create", "token", "-", stdin="value")
    options = ("--name=user", "-e", "B=flag", f"--env-file={tmp_path}/env", "--secret=token")
    script = "echo $A $B $PASSED ${UNSET-unset} $(cat /run/secrets/token) $(stat -c %a /key)"
    other = ("--secret", "source=token,target=/key,mode=0400")
    result = playground.orch("run", *options, *other, "test:1", "sh", "-c", script, env={"PASSED": "on"})
    assert result.stdout == '"quoted" flag on unset value 400\n'
    assert "used by" in playground.orch("secret", "rm", "token", ok=False).stderr
    playground.orch("rm", "user")
    playground.orch("secret", "rm", "token")
    for words, problem in {"--secret=token test:1": "token", "--env-file=/no test:1": "/no", "": "an image"}.items():
        result = playground.orch("run", *words.split(), ok=False)
        assert (result.status, problem in result.stderr) == (125, True), result
    playground.orch("network", "rm", "standalone")


def test_like_a_service(shop: Playground, tmp_path: Path) -> None:
    """The container has the pinned image and the settings, and joins a network that is not attachable."""
    for env in ({}, _user(shop, tmp_path, "lena", "--role=deploy", "--stack-prefix=shop")):
        output = shop.orch("run", "--rm", "--like", "shop_web", "sh", "-c", SHOW, env=env).stdout
        assert output.startswith("entrypoint service service 7 /bin hidden configured first /data\n127.0.0.1")
    flags = ("-e", "B=flag", "-u", "0", "-w", "/", "--entrypoint=sh", "--tmpfs=/data")
    output = shop.orch("run", "--rm", "--like=shop_web", *flags, "--", "-c", SHOW).stdout
    assert output.startswith("service flag 0 / hidden")
    assert "not manually attachable" in shop.orch("run", "--network=shop_default", "test:1", ok=False).stderr

    async def run() -> orch.ExecResult:
        async with orch.connect(str(shop.node.manager_socket)) as cluster:
            return await cluster.containers.run(await cluster.containers.like("shop_web", ["cat", "/settings"]))

    assert asyncio.run(run()).stdout == b"configured"


def test_others_cannot_use_it(shop: Playground, tmp_path: Path) -> None:
    """Roles, prefixes and protection apply, and an administrator keeps the service's grants."""
    like = partial(shop.orch, "run", "--rm", "--like", ok=False)
    assert "role" in like("shop_web", "true", env=_user(shop, tmp_path, "rita", "--role=read")).stderr
    outsider = _user(shop, tmp_path, "otto", "--role=deploy", "--stack-prefix=other")
    assert "not part of your stacks" in like("shop_web", "true", env=outsider).stderr
    shop.deploy("root", "services: {tool: {image: 'test:1', init: true, cap_add: [SYS_ADMIN]}}", "--grant")
    assert "only an admin" in like("root_tool", "true", env=_user(shop, tmp_path, "dora", "--role=deploy")).stderr
    assert like("root_tool", "mount", "-t", "tmpfs", "none", "/bin").status == 0
    shop.orch("stack", "rm", "root")


def test_the_manager_checks_the_claim(shop: Playground, tmp_path: Path) -> None:
    """Naming a service opens only that service's networks, and only to those who own it."""
    _user(shop, tmp_path, "mona", "--role=deploy", "--stack-prefix=mine")
    shop.orch("network", "create", "mine_closed")
    spec = orch.container_spec("test:1", name="mine_box")
    spec.task.networks[0].target = "mine_closed"
    spec.task.standalone.like_service_id = shop.services()["shop_web"].id

    async def run(host: str | orch.Context) -> None:
        async with orch.connect(host) as cluster:
            await cluster.containers.run(spec)

    with pytest.raises(orch.NotFound, match="cannot find service"):
        asyncio.run(run(orch.ContextStore(tmp_path).load("mona")))
    with pytest.raises(orch.PermissionDenied, match="not manually attachable"):
        asyncio.run(run(str(shop.node.manager_socket)))
    shop.orch("network", "rm", "mine_closed")


def test_service_outside_a_stack(shop: Playground) -> None:
    """It needs no network and no task. A volume's password reaches the node, but not the user."""
    shop.orch("service", "create", "-d", "--name=plain", "--replicas=0", "test:1", "echo", "own command")
    assert shop.orch("run", "--rm", "--like=plain").stdout == "own command\n"
    mount = 'dst=/share,src=share,volume-opt=type=cifs,volume-opt=device=//127.0.0.1/x,"volume-opt=o=password=sesame"'
    shop.orch("service", "update", "-d", "--mount-add", mount, "plain")
    shop.orch("service", "update", "-d", "--env-add=KEEPS=password", "plain")
    failure = shop.orch("run", "--rm", "--like=plain", ok=False).stderr
    assert "cannot mount volume share (cifs" in failure
    assert "sesame" not in failure
    shop.orch("service", "rm", "plain")
    shop.orch("volume", "rm", "share", ok=False)


def test_an_admin_does_not_adopt_privileges(shop: Playground, tmp_path: Path) -> None:
    """What a deployer may no longer use, an administrator's container like their service does not get."""
    env = _user(shop, tmp_path, "dirk", "--role=deploy")
    shop.orch("stack", "grant", "lent", "cap:SYS_ADMIN")
    file = shop.file("services: {tool: {image: 'test:1', init: true, cap_add: [SYS_ADMIN]}}")
    shop.orch("deploy", "--name=lent", file, env=env)
    shop.orch("run", "--rm", "--like=lent_tool", "true", env=env)
    shop.orch("stack", "revoke", "lent", "cap:SYS_ADMIN")
    assert "cap:SYS_ADMIN" in shop.orch("run", "--rm", "--like=lent_tool", "true", ok=False).stderr
    shop.orch("stack", "rm", "lent")


def test_it_stays_out_of_the_stack_s_way(shop: Playground, tmp_path: Path) -> None:
    """It takes no traffic and fails no deploy. A prune spares it and its secret, and it outlives its service."""
    history = shop.orch("stack", "history", "shop", "--format={{.Version}}").stdout
    shop.orch("run", "--like=shop_web", "--name=failed", "false", ok=False)
    shop.orch("run", "-d", "--like=shop_web", "--name=long")
    (task,) = shop.running("long")
    assert not task.status.HasField("health")
    assert not [each.aliases for each in task.spec.networks if each.aliases]
    assert shop.orch("stack", "history", "shop", "--format={{.Version}}").stdout == history
    assert "2" in shop.orch("stack", "ls", "--format={{.Services}}").stdout
    shop.orch("status")
    output = _deploy(shop, tmp_path, "services:\n" + SHOP[SHOP.index("  db:") : SHOP.index("secrets: {")], "--prune")
    assert "secret shop_password is not removed" in output
    wait_for(lambda: "shop_web" not in shop.services(), "the service is gone")
    shop.orch("stop", "long")
    shop.orch("start", "long")
    (before,) = shop.running("long")
    shop.orch("restart", "-t", "0", "long")
    assert shop.wait_running("long", 1)[0].id != before.id
    assert shop.orch("exec", "long", "cat", "/run/secrets/password").stdout == "hidden\n"
