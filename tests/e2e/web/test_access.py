"""Readers and limited users can neither see nor do more in the web UI, also if they use its socket directly."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

from orch_gateway.web.routes import ROUTES
from orch_proto import types_pb2
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.web.browser import SignIn, Tab
from support.web.users import add_user

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

#: WORD is in everything but the stack's name. Its job fails, so there are problems and events with output.
STACK = """\
services:
  web:
    image: test:1
    command: [sh, -c, 'echo WORD; sleep 3600']
    environment: {KEY: WORD-VERSION}
    stop_grace_period: 0s
    volumes: ["WORD:/data"]
    secrets: [key]
  WORD:
    image: test:1
    command: [sh, -c, 'echo WORD; exit 1']
    deploy: {restart_policy: {condition: none}}
volumes:
  WORD:
secrets:
  key: {environment: SECRET}
"""
SECRET = "content-of-the-secret"
ACTIONS = re.compile(
    "Scale|Restart|Roll back|Pause|Resume|Remove|Shell|Drain|Promote|Demote|Activate|[Dd]eploy|plan"
    "|^Stop|^Start|Restore|Run now|^Change|^Set |^Add"
)
#: Makes calls, and returns what arrives. Some never end, so a call is also over when nothing more is to be expected.
MAKE_CALL = """async ([name, args, isEndless]) => {
  const { stream } = await import("./socket.js");
  const answers = [];
  const call = stream(name, args, (answer) => {
    if (answers.push(answer) === 1 && isEndless) setTimeout(call.cancel, 700);
  });
  return call.done.then(() => ({ answers, error: "" }), (error) => ({ answers, error: error.kind, why: `${error}` }));
}"""
WRITES = {"preview", "act", "shell"}


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """Two teams' stacks, the reader rita, and sam, a member of the team shop."""
    playground = Playground(f"access-{os.getpid()}", unique_subnet(4), tmp_path_factory.mktemp("access"))
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        for stack, word in (("shop", "harmless"), ("shopping", "classified")):
            playground.orch("team", "create", stack)
            for version in "12":
                file = playground.file(STACK.replace("WORD", word).replace("VERSION", version))
                playground.orch("deploy", "--stack", stack, "--detach", file, env={"SECRET": SECRET})
            playground.wait_running(f"{stack}_web", 1)
        add_user(playground, "rita", "--role=read")
        add_user(playground, "sam", "--team=shop")
        yield playground


def requests(playground: Playground, stack: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields every call of the web UI, with every way to name the objects of a stack."""
    service, (task,) = playground.services()[f"{stack}_web"], playground.running(f"{stack}_web")
    stacks, services, tasks = (stack, service.stack_id), (f"{stack}_web", service.id), (f"{stack}_web.1", task.id)
    changes = [
        {"action": action, "name": name, "replicas": 3}
        for name in services
        for action in ("scale", "restart", "rollback-service", "pause", "resume", "promote-canary", "force-canary")
    ]
    changes += [{"action": "run-job", "name": name} for name in services]
    for action in ("restore-volume", "fail-over-volume"):
        changes += [{"action": action, "name": mount.source} for mount in service.spec.task.container.mounts]
    changes += [
        {"action": action, "name": name, "release": 1}
        for name in stacks
        for action in ("rollback-stack", "remove-stack", "stop-stack", "start-stack")
    ]
    changes += [{"action": "deploy", "name": stack, "files": {}, "opened": "1:0"}]
    changes += [{"action": "change-variables", "name": name, "variables": {"A": "1"}} for name in stacks]
    changes += [
        {"action": action, "name": "node-1"}
        for action in ("drain", "pause-node", "activate", "promote", "demote", "remove-node")
    ]
    objects = [("stack", service.stack_id), ("service", service.id), ("task", task.id), ("node", task.node_id)]
    arguments: dict[str, list[dict[str, Any]]] = {
        "state": [{}],
        "act": changes,
        "preview": changes,
        "shell": [{"task": name, "rows": 24, "columns": 80} for name in (*tasks, *services)],
        "stack-file": [{"name": name} for name in stacks],
        "stack-variables": [{"name": name} for name in stacks],
        "service-variables": [{"id": name} for name in services],
        "service-variable": [{"id": name, "name": "KEY"} for name in services],
        "stack-changes": [{"name": name, "release": 2} for name in stacks],
        "logs": [{"tail": 9, "stack": stack}, *({"tail": 9, "targets": [name]} for name in (*services, *tasks))],
        "events": [{}, {"stack": stack}, {"service": services[0]}, {"node": "node-1"}],
        "explain": [{"kind": kind, "id": name} for kind, name in objects],
        "releases": [{"id": service.id}],
        "traffic": [{}],
        "traffic.overview": [{}],
        "traffic.chart": [{"id": service.id, "hours": 1}],
        "usage": [{}],
        "usage.tasks": [{"id": service.id}],
        "usage.chart": [{"kind": kind, "id": name, "hours": 1} for kind, name in objects],
        "volumes": [{}, {"node": "node-1"}],
        "volumes.backups": [{}],
        "volumes.sizes": [{}, {"node": "node-1"}],
    }
    assert arguments.keys() == ROUTES.keys(), "every call of the web UI belongs in this table"
    return ((name, each) for name, variants in arguments.items() for each in variants)


def make_call(tab: Tab, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    return tab.page.evaluate(MAKE_CALL, [name, arguments, name not in {"preview", "act"}])


def specs(playground: Playground) -> list[object]:
    nodes = [item.node.spec for item in playground.objects(types_pb2.OBJECT_KIND_NODE)]
    return [*nodes, *(service.spec for _, service in sorted(playground.services().items()))]


def visit_everything(tab: Tab, stack: str) -> Iterator[str]:
    """Shows each view of a stack and of the cluster, and yields its path."""
    own = [f"stacks/{stack}{part}" for part in ("", "/file", "/variables", "/history")]
    own += [f"services/{stack}_web", f"logs/{stack}"]
    for path in ("", "stacks", *own, "nodes", "nodes/node-1", "volumes", "logs", "events", "deploy"):
        tab.go(path)
        tab.wait_until_loaded()
        yield path


@pytest.mark.guarantee("access control cannot be bypassed")
@pytest.mark.slow
def test_a_reader_sees_everything_but_secrets_and_changes_nothing(sign_in: SignIn, shared: Playground) -> None:
    """No view offers an action, and the socket refuses them all."""
    tab, before = sign_in(shared, "rita"), specs(shared)
    for path in visit_everything(tab, "shopping"):
        assert not tab.role("button", ACTIONS).or_(tab.role("link", re.compile("Deploy|Edit"))).all_inner_texts(), path
    tab.go("stacks/shopping/file")
    expect(tab.role("textbox", "Stack file")).not_to_be_editable()
    tab.go("logs/shopping_web")
    expect(tab.role("region", "Log lines")).to_contain_text("classified")
    for name, arguments in requests(shared, "shopping"):
        outcome = make_call(tab, name, arguments)
        if name in WRITES:
            assert (outcome["error"], outcome["answers"]) == ("PermissionDenied", []), (name, arguments)
    assert SECRET not in "".join(tab.received)
    assert specs(shared) == before
    assert "rita" in shared.orch("events", "--audit", "--no-follow", "-f", "decision=denied").stdout


def test_a_limited_user_learns_nothing_of_other_stacks(sign_in: SignIn, shared: Playground) -> None:
    """Nothing of them reaches the browser, even while an admin has the same views open."""
    admin, tab = sign_in(shared), sign_in(shared, "sam")
    for _ in zip(visit_everything(admin, "shopping"), visit_everything(tab, "shop"), strict=True):
        expect(tab.role("button", re.compile("Drain|Promote|Demote|Activate"))).to_have_count(0)
    assert "classified" in "".join(admin.received)
    seen, service = "".join(tab.received), shared.services()["shopping_web"]
    assert "harmless" in seen
    hidden = ("shopping", "classified", SECRET, service.id, service.stack_id, shared.running("shopping_web")[0].id)
    assert not [seen[max(0, at - 200) : at + 200] for word in hidden if (at := seen.find(word)) >= 0]
    admin.go("stacks")
    expect(admin.role("columnheader", "team")).to_be_visible()
    admin.go("stacks/shop")
    expect(admin.page.locator(".lead")).to_contain_text("Owned by team shop. Release")
    tab.go("services/shopping_web")
    expect(tab.role("heading", "There is no service or container shopping_web")).to_be_visible()
    tab.go("services/shop_web")
    tab.role("button", "Restart").click()
    tab.confirm("Restart")


def test_a_limited_user_reaches_no_other_stack_through_the_socket(sign_in: SignIn, shared: Playground) -> None:
    """Changes are refused, even with an admin's preview. Answers repeat at most what the user has sent."""
    admin, tab, before = sign_in(shared), sign_in(shared, "sam"), specs(shared)
    service, (task,) = shared.services()["shopping_web"], shared.running("shopping_web")
    hidden = ("shopping", "classified", SECRET, service.id, service.stack_id, task.id)
    for name, arguments in requests(shared, "shopping"):
        if name == "act":
            (preview,) = make_call(admin, "preview", arguments)["answers"] or [{"seen": "", "risks": []}]
            arguments |= {"seen": preview["seen"], "accepted": preview["risks"], "terms": preview.get("terms", "")}
        outcome = make_call(tab, name, arguments)
        assert not [word for word in hidden if word in str(outcome) and word not in str(arguments)], (name, outcome)
        assert outcome["error"] != "Internal", (name, arguments)
        is_about_the_stack = any(word in str(arguments) for word in hidden)
        if name == "act" or (is_about_the_stack and name not in {"events", "logs"}):
            assert outcome["error"], (name, arguments, outcome)
            assert not outcome["answers"], (name, arguments, outcome)
    assert specs(shared) == before


def test_removing_a_user_closes_the_web_ui_and_its_shell(sign_in: SignIn, shared: Playground) -> None:
    """The cluster's data leaves the screen, and a reload does not bring it back."""
    add_user(shared, "gone", "--team=shopping")
    tab = sign_in(shared, "gone")
    tab.go("services/shopping_web")
    tab.role("button", "Shell").click()
    tab.role("button", "Open").click()
    expect(tab.role("dialog")).to_contain_text("/ #")
    assert "136," in shared.orch("exec", "shopping_web", "ps", "-o", "tty").stdout, "the major number of terminals"
    shared.orch("user", "rm", "gone")
    for _ in range(2):
        expect(tab.role("heading", "Sign in to orch")).to_be_visible()
        expect(tab.text("shopping")).to_be_hidden()
        tab.page.reload()
    wait_for(lambda: "136," not in shared.orch("exec", "shopping_web", "ps", "-o", "tty").stdout, "no terminal")


def test_an_address_works_once_and_signing_out_ends_the_session(sign_in: SignIn, shared: Playground) -> None:
    """The code leaves the address bar, and the user can sign in again by pasting a new address."""
    address = shared.orch("ui", "--no-browser", "--user", "rita").stdout.strip()
    tab = sign_in(shared, address=address)
    assert "code" not in tab.page.url
    tab.role("button", "rita read").click()
    tab.role("button", "Sign out").click()
    tab.expects_network_errors = True
    tab.role("textbox", "Address or code").fill(address)
    tab.role("button", "Sign in").click()
    expect(tab.role("alert")).to_contain_text("code")
    tab.role("textbox", "Address or code").fill(shared.orch("ui", "--no-browser", "--user", "sam").stdout)
    tab.role("button", "Sign in").click()
    expect(tab.role("button", "sam deploy")).to_be_visible()
