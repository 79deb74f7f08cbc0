"""``orch run`` with secrets, files of variables and the settings of a service."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import orch
from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.long

MART = """
services:
  web:
    image: mart:1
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
    result = playground.orch("deploy", "--stack=mart", *options, str(folder / "stack.yml"))
    return result.stdout + result.stderr


@pytest.fixture(scope="module")
def mart(playground: Playground, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Has two teams, and the stack `mart`, whose image tag has moved since the deploy."""
    folder = tmp_path_factory.mktemp("mart")
    for version in ("first", "second"):
        (folder / "Dockerfile").write_text(f"FROM test:1\nRUN echo ' {version}' >/version\n")
        playground.orch("build", "-t", "mart:1", str(folder))
        if version == "first":
            _deploy(playground, folder, MART)
    with playground.team("mart"), playground.team("mine"):
        yield playground
    for words in ("volume rm mart_data", "image rm mart:1", "network rm standalone"):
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


def test_like_a_service(mart: Playground) -> None:
    """The container has the pinned image and the settings, and joins a network that is not attachable."""
    for env in ({}, mart.user("lena", "--team=mart")):
        output = mart.orch("run", "--rm", "--like", "mart_web", "sh", "-c", SHOW, env=env).stdout
        assert output.startswith("entrypoint service service 7 /bin hidden configured first /data\n127.0.0.1")
    flags = ("-e", "B=flag", "-u", "0", "-w", "/", "--entrypoint=sh", "--tmpfs=/data")
    output = mart.orch("run", "--rm", "--like=mart_web", *flags, "--", "-c", SHOW).stdout
    assert output.startswith("service flag 0 / hidden")
    assert "not manually attachable" in mart.orch("run", "--network=mart_default", "test:1", ok=False).stderr

    async def run() -> orch.ExecResult:
        async with orch.connect(str(mart.node.manager_socket)) as cluster:
            return await cluster.containers.run(await cluster.containers.like("mart_web", ["cat", "/settings"]))

    assert asyncio.run(run()).stdout == b"configured"


def test_others_cannot_use_it(mart: Playground) -> None:
    """Roles and teams apply, and an administrator keeps the service's privileges."""
    like = partial(mart.orch, "run", "--rm", "--like", ok=False)
    assert "role" in like("mart_web", "true", env=mart.user("rita", "--role=read")).stderr
    outsider = mart.user("otto", "--team=mine")
    assert "does not belong to team" in like("mart_web", "true", env=outsider).stderr
    mart.deploy("root", "services: {tool: {image: 'test:1', init: true, cap_add: [SYS_ADMIN]}}", "--grant")
    assert "does not belong to team" in like("root_tool", "true", env=outsider).stderr
    assert like("root_tool", "mount", "-t", "tmpfs", "none", "/bin").status == 0
    mart.orch("stack", "rm", "root")


def test_the_manager_checks_the_claim(mart: Playground) -> None:
    """Naming a service opens only that service's networks, and only to those who own it."""
    env = mart.user("mona", "--team=mine")
    mart.orch("network", "create", "mine_closed")
    spec = orch.container_spec("test:1", name="mine_box")
    spec.task.networks[0].target = "mine_closed"
    spec.task.standalone.like_service_id = mart.services()["mart_web"].id

    async def run(host: str | orch.Context) -> None:
        async with orch.connect(host) as cluster:
            await cluster.containers.run(spec)

    with pytest.raises(orch.NotFound, match="cannot find service"):
        asyncio.run(run(orch.ContextStore(Path(env["ORCH_CONFIG"])).load("mona")))
    mart.orch("network", "create", "mart_closed")
    spec.annotations.name, spec.task.networks[0].target = "mart_box", "mart_closed"
    with pytest.raises(orch.PermissionDenied, match="not manually attachable"):
        asyncio.run(run(str(mart.node.manager_socket)))
    mart.orch("network", "rm", "mine_closed", "mart_closed")


def test_service_outside_a_stack(mart: Playground) -> None:
    """It needs no network and no task. A volume's password reaches the node, but not the user."""
    mart.orch("service", "create", "-d", "--name=plain", "--replicas=0", "test:1", "echo", "own command")
    assert mart.orch("run", "--rm", "--like=plain").stdout == "own command\n"
    mount = 'dst=/share,src=share,volume-opt=type=cifs,volume-opt=device=//127.0.0.1/x,"volume-opt=o=password=sesame"'
    mart.orch("service", "update", "-d", "--mount-add", mount, "plain")
    mart.orch("service", "update", "-d", "--env-add=KEEPS=password", "plain")
    failure = mart.orch("run", "--rm", "--like=plain", ok=False).stderr
    assert "cannot mount volume share (cifs" in failure
    assert "sesame" not in failure
    mart.orch("service", "rm", "plain")
    mart.orch("volume", "rm", "share", ok=False)


def test_an_admin_adds_no_privileges(mart: Playground) -> None:
    """A container like a team's service runs the team's code, so it has the team's permissions, whatever its name."""
    refused = mart.orch("run", "--rm", "--like=mart_web", "--name=lent", "--cap-add=SYS_ADMIN", "true", ok=False)
    assert "orch team update mart --allow cap:SYS_ADMIN" in refused.stderr


def test_it_stays_out_of_the_stack_s_way(mart: Playground, tmp_path: Path) -> None:
    """It takes no traffic and fails no deploy. A prune spares it and its secret, and it outlives its service."""
    history = mart.orch("stack", "history", "mart", "--format={{.Release}}").stdout
    mart.orch("run", "--like=mart_web", "--name=failed", "false", ok=False)
    mart.orch("run", "-d", "--like=mart_web", "--name=long")
    (task,) = mart.running("long")
    assert not task.status.HasField("health")
    assert not [each.aliases for each in task.spec.networks if each.aliases]
    assert mart.orch("stack", "history", "mart", "--format={{.Release}}").stdout == history
    assert "2" in mart.orch("stack", "ls", "--format={{.Services}}").stdout
    mart.orch("status")
    output = _deploy(mart, tmp_path, "services:\n" + MART[MART.index("  db:") : MART.index("secrets: {")], "--prune")
    assert "secret mart_password is not removed" in output
    wait_for(lambda: "mart_web" not in mart.services(), "the service is gone")
    mart.orch("stop", "long")
    mart.orch("start", "long")
    (before,) = mart.running("long")
    mart.orch("restart", "-t", "0", "long")
    assert mart.wait_running("long", 1)[0].id != before.id
    assert mart.orch("exec", "long", "cat", "/run/secrets/password").stdout == "hidden\n"
