"""The web UI's actions, editor and shell against a real cluster, called as its socket calls them."""

import asyncio
import base64
import shlex
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from orch import (
    AlreadyExists,
    FailedPrecondition,
    LocalSockets,
    NotFound,
    PermissionDenied,
    Principal,
    StackFileError,
    UserRole,
)
from orch_cli.dispatch import Invocation, dispatch
from orch_gateway.web.actions import Changed
from orch_gateway.web.calls import Call
from orch_gateway.web.routes import ROUTES
from orch_proto.defaults import WEB_UI_SHELL_WINDOW
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import DockerCli
from support.docker.sample_stack import STACK as DOCKER_STACK

pytestmark = pytest.mark.long
ADMIN = Principal("ada", UserRole.ADMIN)
EVE = Principal("eve", UserRole.DEPLOY, "kiosk")
READER = Principal("rita", UserRole.READ)
WEB = """# the kiosk
services:
  web:
    image: test:1
    init: true
    environment: {V: "1"}
    deploy: {replicas: 3, update_config: {monitor: 100ms, parallelism: 0}, rollback_config: {monitor: 100ms}}
"""


def calling(cluster: Playground, user: Principal, arguments: dict[str, Any]) -> Call:
    sockets = LocalSockets(cluster.node.manager_socket.parent)
    return Call(user, sockets.client(user), None, arguments)  # type: ignore[arg-type]


def ask(cluster: Playground, route: str, user: Principal = ADMIN, **arguments: Any) -> Any:
    async def answer() -> Any:
        return [item async for item in ROUTES[route].handler(calling(cluster, user, arguments))][-1]

    return asyncio.run(answer())


def preview(cluster: Playground, action: str, name: str, user: Principal = ADMIN, **arguments: Any) -> Any:
    """Returns a preview whose command the command line accepts. Its entry ``act`` confirms it."""
    arguments |= {"action": action, "name": name}
    plan = ask(cluster, "preview", user, **arguments)
    assert isinstance(dispatch(shlex.split(plan["command"])[1:]), Invocation)
    confirmation = {"seen": plan["seen"], "terms": plan["terms"]}
    return plan | {"act": lambda **more: ask(cluster, "act", user, **arguments, **confirmation, **more)}


def unchanged_files(cluster: Playground) -> dict[str, str]:
    """Returns the files that the editor shows for the stack kiosk, and checks that deploying them changes nothing."""
    source = ask(cluster, "stack-file", name="kiosk")
    files = {file["path"]: file["text"] for file in source["files"]}
    plan = preview(cluster, "deploy", "kiosk", files=files, opened=source["opened"])
    assert (plan["changes"], plan["placements"], plan["risks"]) == ([], [], [])
    return files


@pytest.fixture
def cluster(trio: Playground) -> Iterator[Playground]:
    yield trio
    for stack in trio.orch("stack", "ls", "--format", "{{.Name}}").stdout.split():
        trio.orch("stack", "rm", stack)


@pytest.fixture
def team(cluster: Playground) -> Iterator[None]:
    """Gives the stack kiosk to Eve's team."""
    with cluster.team("kiosk"):
        yield


@pytest.mark.usefixtures("team")
def test_an_action_runs_once_and_only_as_previewed(cluster: Playground) -> None:
    cluster.deploy("kiosk", WEB)
    mine, theirs = (preview(cluster, "scale", "kiosk_web", user, replicas=n) for user, n in ((ADMIN, 1), (EVE, 4)))
    assert (mine["command"], len(mine["placements"][0]["leaving"])) == ("orch service scale kiosk_web=1", 2)
    theirs["act"]()
    with pytest.raises(Changed, match="eve changed kiosk_web"):
        mine["act"]()
    cluster.wait_running("kiosk_web", 4)
    restart = preview(cluster, "restart", "kiosk_web", EVE)
    assert restart["placements"][0]["replaced"] == "4"
    restart["act"]()
    with pytest.raises(Changed):
        restart["act"]()
    cluster.deploy("kiosk", WEB.replace('"1"', '"2"').replace("parallelism: 0", "delay: 1h"), "--detach")
    for action in ("pause", "resume", "rollback-service"):
        preview(cluster, action, "kiosk_web", EVE)["act"]()
    back = preview(cluster, "rollback-stack", "kiosk", EVE, release=1)
    assert back["command"] == "orch stack rollback kiosk --to 1"
    cluster.deploy("kiosk", WEB + "  idle: {image: 'test:1', scale: 0}", "--detach")
    with pytest.raises(Changed, match="release 4"):
        back["act"]()
    assert "kiosk_idle" in str(ask(cluster, "stack-changes", READER, name="kiosk", release=4))
    preview(cluster, "remove-stack", "kiosk", EVE)["act"]()


@pytest.mark.usefixtures("team")
def test_a_canary_is_promoted_from_the_web_ui_or_with_its_stack(cluster: Playground) -> None:
    text = WEB + "    x-orch: {canary: {replicas: 1}}\n"
    cluster.deploy("kiosk", text)
    cluster.deploy("kiosk", text.replace('"1"', '"2"'))
    assert "The canary of kiosk_web awaits promotion" in cluster.orch("status", "kiosk").stdout
    promotion = preview(cluster, "promote-canary", "kiosk_web", EVE)
    assert (promotion["command"], promotion["placements"][0]["replaced"]) == ("orch rollout promote kiosk_web", "2")
    assert preview(cluster, "force-canary", "kiosk_web", EVE)["command"] == "orch rollout promote --force kiosk_web"
    promotion["act"]()
    cluster.deploy("kiosk", text.replace('"1"', '"3"'))
    assert cluster.orch("stack", "ps", "kiosk").stdout.count("(canary)") == 1
    cluster.orch("rollout", "promote", "kiosk")
    assert [task.spec.container.env for task in cluster.running("kiosk_web")] == [["V=3"]] * 3


@pytest.mark.usefixtures("team")
def test_plans_need_the_rights_of_the_action(cluster: Playground) -> None:
    cluster.deploy("blog", WEB)
    node = cluster.nodes[1].hostname
    for action, name in (("scale", "blog_web"), ("restart", "blog_web"), ("drain", node), ("deploy", "blog")):
        with pytest.raises((PermissionDenied, NotFound)):
            preview(cluster, action, name, EVE, files={"compose.yaml": WEB})
    with pytest.raises((PermissionDenied, NotFound)):
        ask(cluster, "stack-file", EVE, name="blog")
    with pytest.raises(PermissionDenied):
        preview(cluster, "restart", "blog_web", READER)


def test_a_drain_names_the_tasks_and_the_data(cluster: Playground) -> None:
    cluster.deploy("kiosk", WEB + "  db: {image: 'test:1', init: true, volumes: ['db:/db']}\nvolumes: {db: }")
    node_id = cluster.running("kiosk_db")[0].node_id
    node = cluster.orch("node", "inspect", "-f", "{{.Description.Hostname}}", node_id).stdout.strip()
    drain = preview(cluster, "drain", node)
    assert drain["command"] == f"orch node drain --force {node}"
    assert drain["risks"] == [f"kiosk_db (volume kiosk_db) leaves its data behind on {node}"]
    with pytest.raises(Changed, match="not accepted"):
        drain["act"]()
    try:
        assert drain["act"](accepted=drain["risks"]) == {"warnings": []}
        for action in ("pause-node", "promote", "demote"):
            preview(cluster, action, cluster.nodes[1].hostname)
    finally:
        preview(cluster, "activate", node)["act"]()


def test_the_editor_changes_only_what_was_edited(cluster: Playground) -> None:
    cluster.deploy("kiosk", WEB)
    assert list(unchanged_files(cluster).values()) == [WEB]
    extra = "    env_file: env\n    secrets: [key]\n    configs: [page]\n    labels: {a: $$b$PATH}\n"
    extra += "    volumes: [./env:/env:ro]\n  built: {build: ., init: true}\n"
    path = Path(cluster.file(WEB + extra + "secrets: {key: {file: key}}\nconfigs: {page: {file: env}}"))
    for name, text in (("env", "A=b"), ("key", "hunter2"), ("Dockerfile", "FROM test:1")):
        path.with_name(name).write_text(text)
    override = cluster.file("services: {web: {user: '5'}}")
    cluster.orch("deploy", "--grant", "--stack", "kiosk", str(path), override)
    files = unchanged_files(cluster)
    assert list(files.values()) == [path.read_text(), Path(override).read_text(), "A=b"]
    assert [file["text"] for file in ask(cluster, "stack-file", READER, name="kiosk")["files"]] == [*files.values()][:2]
    opened = ask(cluster, "stack-file", name="kiosk")["opened"]
    edit = preview(cluster, "deploy", "kiosk", files={"env": "A=c"}, opened=opened)
    shipped, *declared = sorted(edit["kept"])
    assert (shipped.rpartition("-")[0], declared) == ("kiosk_env", ["kiosk_key", "kiosk_page"])
    assert [change["name"] for change in edit["changes"]] == ["kiosk_web"]
    edit["act"]()
    assert "ada deployed release 3" in preview(cluster, "deploy", "kiosk", files=files, opened=opened)["risks"][0]
    cluster.orch("stack", "wait", "kiosk", ok=False)
    assert cluster.orch("exec", "kiosk_web", "cat", "/run/secrets/key", "/env").stdout == "hunter2A=b"
    for command in (("service", "scale", "kiosk_web=2"), ("stack", "rollback", "kiosk", "--to", "2")):
        cluster.orch(*command)
        unchanged_files(cluster)
    smaller = {"files": {path.name: WEB}, "opened": opened}
    kept, pruned = (preview(cluster, "deploy", "kiosk", **smaller, prune=prune) for prune in (False, True))
    assert "kiosk_built is not in the file and keeps running" in kept["warnings"][0]
    assert ("remove", "kiosk_built") in [(change["change"], change["name"]) for change in pruned["changes"]]


def test_a_variable_is_no_reason_to_warn_the_editor_but_losing_one_is_a_risk(cluster: Playground) -> None:
    """A file's edit does not replace a variable that was set since. The stack has only variables at first."""
    cluster.orch("env", "set", "kiosk", "V=1")
    opened = ask(cluster, "stack-file", name="kiosk")["opened"]
    preview(cluster, "change-variables", "kiosk", variables={"V": "2"})["act"]()
    first = preview(cluster, "deploy", "kiosk", files={"compose.yaml": WEB.replace('"1"', "$V")}, opened=opened)
    assert not first["risks"]
    first["act"]()
    assert cluster.services()["kiosk_web"].spec.task.container.env == ["V=2"]
    removal = preview(cluster, "change-variables", "kiosk", removed=["V"])
    assert removal["command"] == "orch env rm kiosk V"
    with pytest.raises(Changed, match="the variable V is not set"):
        removal["act"]()


def test_a_stack_from_docker_is_read_only(cluster: Playground) -> None:
    path = Path(cluster.file(DOCKER_STACK))
    path.with_name("content").write_text("one")
    DockerCli(cluster)("stack", "deploy", "-c", str(path), "both")
    cluster.wait_running("both_web", 1)
    for route in ("stack-file", "stack-variables"):
        assert "docker stack deploy" in ask(cluster, route, name="both")["readOnly"]["advice"]
    with pytest.raises(FailedPrecondition, match="no stored stack file"):
        preview(cluster, "change-variables", "both", variables={"A": "1"})


def test_a_new_stack_asks_for_its_grants_and_reads_no_file(cluster: Playground) -> None:
    with pytest.raises(StackFileError, match=r"compose\.yaml:8: .*orch deploy"):
        preview(cluster, "deploy", "kiosk", files={"compose.yaml": WEB + "    env_file: /etc/passwd"})
    plan = preview(cluster, "deploy", "kiosk", files={"compose.yaml": WEB + "    privileged: true"})
    assert plan["command"].endswith(" --grant")
    with pytest.raises(Changed, match="take over a node"):
        plan["act"]()
    plan["act"](accepted=plan["risks"])
    cluster.wait_running("kiosk_web", 3)
    with pytest.raises(AlreadyExists, match="a stack with this name exists"):
        preview(cluster, "deploy", "kiosk", files={"compose.yaml": WEB})


@pytest.mark.usefixtures("team")
def test_a_shell_waits_for_the_web_ui_and_ends_with_the_call(cluster: Playground) -> None:
    cluster.deploy("kiosk", WEB)
    task = cluster.running("kiosk_web")[0].id

    async def flood() -> None:
        call = calling(cluster, EVE, {"task": task, "rows": 20, "columns": 70})
        async with aclosing(ROUTES["shell"].handler(call)) as messages:
            assert await anext(messages) == {"command": f"orch exec -it {task} sh"}
            call.inputs.put_nowait({"size": [30, 90]})
            call.inputs.put_nowait({"keys": base64.b64encode(b"stty size; yes\n").decode()})
            outputs: list[bytes] = []
            while len(outputs) < WEB_UI_SHELL_WINDOW:
                message: Any = await anext(messages)
                outputs += [base64.b64decode(message["output"])] if "output" in message else []
            call.inputs.put_nowait({"keys": ""})  # input still flows, and its confirmation is the only answer
            assert await anext(messages) == {"written": True}
            call.inputs.put_nowait({"shown": True})
            while b"30 90" not in b"".join(outputs):
                message = await anext(messages)
                outputs.append(base64.b64decode(message.get("output", "")))
                call.inputs.put_nowait({"shown": True})

    asyncio.run(flood())
    wait_for(lambda: "yes" not in cluster.orch("exec", task, "ps").stdout or None, "the shell's end")
    cluster.orch("exec", task, "rm", "/bin/sh")
    with pytest.raises(FailedPrecondition, match="neither bash nor sh"):
        ask(cluster, "shell", EVE, task=task)
