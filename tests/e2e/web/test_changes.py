"""Users watch deploys in the web UI, and make changes there."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from support.cluster.playground_driver import Playground, wait_for
from support.web.browser import SignIn, Tab

#: Release 2 becomes healthy when the test says so, and release 3 crashes.
STACK = """\
services:
  web:
    image: test:1
    command: [sh, -c, '[ $$VERSION != 3 ] || { echo loading settings; echo no key called TOKEN; exit 7; }; sleep 3600']
    environment: {VERSION: "%d"}
    stop_grace_period: 0s
    healthcheck: {test: '[ $$VERSION != 2 ] || [ -e /go ]', interval: 1h, start_period: 1h, start_interval: 200ms}
    deploy:
      replicas: 2
      update_config: {parallelism: 1, failure_action: pause}
"""
#: A release that is replaced within its monitor period does not count as successful.
IDLE = "services:\n  web:\n    image: test:1\n    stop_grace_period: 0s\n    deploy: {update_config: {monitor: 1ms}}\n"


@pytest.mark.guarantee("the stable revision keeps serving")
def test_an_update_is_watched_and_a_broken_one_rolled_back(sign_in: SignIn, clean: Playground) -> None:
    """Without a reload, the web UI shows each step of an update, why the next release fails, and the way back."""
    clean.deploy("shop", STACK % 1, "--detach")
    tab = sign_in(clean)
    tab.role("link", "shop").first.click()
    expect(tab.role("img", "2 of 2 up to date")).to_be_visible()
    clean.wait_running("shop_web", 2)

    clean.deploy("shop", STACK % 2, "--detach")
    for done in (0, 1):
        expect(tab.text(f"updating: {done} of 2 up to date")).to_be_visible()

        def release(slot_count: int = done + 1) -> bool:
            started = [task for task in clean.tasks("shop_web") if "VERSION=2" in task.spec.container.env]
            pids = [task.status.container.pid for task in started if task.status.container.pid]
            for pid in pids:
                Path(f"/proc/{pid}/root/go").touch()
            return len(pids) >= slot_count

        wait_for(release, "a task of release 2")
    expect(tab.text(re.compile(r"Release 2, [^.]* ago: succeeded"))).to_be_visible()

    clean.deploy("shop", STACK % 3, "--detach")
    expect(tab.role("group", "Last output").first).to_contain_text("loading settings\nno key called TOKEN")
    expect(tab.text("exit code 7")).to_be_visible()
    tab.role("link", "Overview").click()
    expect(tab.role("region", "Problems")).to_contain_text("no key called TOKEN")
    tab.role("region", "Problems").get_by_role("button", name="Roll back").first.click()
    expect(tab.role("dialog")).to_contain_text(re.compile(r"orch (stack|service) rollback shop"))
    tab.confirm("Roll back")
    wait_for(lambda: clean.services()["shop_web"].spec.task.container.env == ["VERSION=2"], "the rollback")
    expect(tab.role("heading", "All is well")).to_be_visible()


@pytest.mark.long
def test_a_file_is_written_edited_and_deployed(sign_in: SignIn, clean: Playground) -> None:
    """Nothing changes before the plan is confirmed. A mistake is explained, and the gateway's files stay unread."""
    tab = sign_in(clean)
    tab.role("link", "Deploy a stack").click()
    tab.role("textbox", "Name").fill("shop")
    tab.role("textbox", "Stack file").fill(f"{IDLE}    x-orch: {{routes: [{{host: shop.test, port: 80}}]}}\n")
    tab.role("button", "Show the plan").click()
    expect(tab.role("dialog")).to_contain_text(re.compile(r"new service.*routes\[shop.test\].*port: 80", re.DOTALL))
    tab.role("button", "Cancel").click()
    tab.role("textbox", "Stack file").fill(IDLE)
    tab.role("button", "Show the plan").click()
    expect(tab.role("dialog")).to_contain_text("new service")
    assert not clean.services()
    tab.confirm("Deploy")
    expect(tab.role("heading", "shop")).to_be_visible()
    clean.wait_running("shop_web", 1)

    tab.role("link", "Edit and deploy").click()
    file = tab.role("textbox", "Stack file")
    expect(file).to_have_value(IDLE)
    for mistake, explanation in (("coppy: x", "coppy"), ("env_file: /etc/os-release", "run orch deploy")):
        file.fill(f"{IDLE}    {mistake}\n")
        tab.role("button", "Show the plan").click()
        expect(tab.role("dialog").get_by_role("alert")).to_contain_text(explanation)
        tab.role("button", "Cancel").click()
    file.fill(f"{IDLE}    environment: {{COLOUR: teal}}\n")
    tab.role("button", "Show the plan").click()
    expect(tab.role("dialog").get_by_role("table", name="Changes")).to_contain_text("COLOUR")
    tab.confirm("Deploy")
    expect(tab.text(re.compile(r"Release 2, [^.]* ago: succeeded"))).to_be_visible()
    assert clean.orch("exec", "shop_web", "sh", "-c", "echo $COLOUR").stdout == "teal\n"

    tab.role("link", "History").click()
    tab.role("region", "Releases").get_by_role("button", name="Roll back to release 1").click()
    tab.confirm("Roll back")
    wait_for(lambda: [task.spec.container.env for task in clean.running("shop_web")] == [[]], "the first release")

    tab.role("button", "Remove").click()
    tab.role("textbox", "Type its name").fill("shop")
    tab.confirm("Remove")
    expect(tab.role("heading", "There is no stack shop")).to_be_visible()


@pytest.mark.long
def test_a_shell_runs_in_a_task(sign_in: SignIn, clean: Playground) -> None:
    """Keys reach the task, its output and exit code come back, and closing the dialog ends the shell."""
    clean.deploy("shop", IDLE)
    tab = sign_in(clean)
    tab.go("services/shop_web")

    def run(command: str) -> None:
        tab.role("button", "Shell").click()
        tab.role("button", "Open").click()
        expect(tab.role("dialog")).to_contain_text("/ #")
        tab.page.keyboard.type(f"{command}\n")

    run(r"printf '%d\303\244\n' $((6 * 7)) | tee /answer; exit 3")
    expect(tab.role("dialog")).to_contain_text("42ä")
    expect(tab.role("dialog")).to_contain_text("exit code 3")
    assert clean.orch("exec", "shop_web", "cat", "/answer").stdout == "42ä\n"
    tab.role("button", "Close").click()

    def is_running() -> bool:
        """The task's main process leaves orphans as zombies, in the state Z."""
        processes = clean.orch("exec", "shop_web", "ps", "-o", "stat,comm").stdout.splitlines()
        return any(line.endswith(" top") and not line.startswith("Z") for line in processes)

    run("top")
    wait_for(is_running, "the command")
    tab.role("button", "Close").click()
    wait_for(lambda: not is_running(), "the end of the shell")


def tab_to(tab: Tab, target: Locator) -> None:
    """Presses Tab until an element has the focus, and checks that the focus can be seen."""
    expect(target).to_be_enabled()
    for _ in range(100):
        if target.evaluate("(element) => element === document.activeElement"):
            expect(target).to_be_in_viewport()
            expect(target).not_to_have_css("outline-style", "none")
            return
        tab.page.keyboard.press("Tab")
    pytest.fail(f"Tab does not reach {target}")


@pytest.mark.long
def test_the_keyboard_is_enough(sign_in: SignIn, clean: Playground) -> None:
    """A user moves between views, searches, scales, leaves a shell and turns the shortcuts off."""
    clean.deploy("shop", IDLE)
    tab = sign_in(clean)
    keys = tab.page.keyboard
    for key, title in (("s", "Stacks"), ("n", "Nodes"), ("v", "Volumes"), ("l", "Logs"), ("e", "Events")):
        keys.press(key)
        expect(tab.page.get_by_role("heading", level=1)).to_have_text(title)
    keys.press("/")
    expect(tab.role("combobox", "Search")).to_be_focused()
    keys.type("shop web\n")
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("web")

    scale = tab.role("main").get_by_role("button", name="Scale")
    tab_to(tab, scale)
    keys.press("Enter")
    expect(tab.role("spinbutton", "Replicas")).to_be_focused()
    keys.press("Escape")
    expect(scale).to_be_focused()
    keys.press("Enter")
    expect(tab.role("spinbutton", "Replicas")).to_be_focused()
    keys.press("ArrowUp")
    expect(tab.role("dialog")).to_contain_text("orch service scale shop_web=2")
    tab_to(tab, tab.role("dialog").get_by_role("button", name="Scale"))
    keys.press("Enter")
    expect(tab.text("2 of 2 running")).to_be_visible()

    tab_to(tab, tab.role("button", "Shell"))
    keys.press("Enter")
    tab_to(tab, tab.role("button", "Open"))
    keys.press("Enter")
    expect(tab.role("dialog")).to_contain_text("/ #")
    keys.press("Control+m")
    expect(tab.role("button", "Close")).to_be_focused()
    keys.press("Enter")
    expect(tab.role("dialog")).to_be_hidden()

    keys.press("Escape")
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("shop")
    keys.press("?")
    tab_to(tab, tab.role("button", "off"))
    keys.press("Space")
    keys.press("Escape")
    expect(tab.role("dialog")).to_be_hidden()
    keys.press("n")
    tab_to(tab, tab.role("link", "web"))
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("shop")


@pytest.mark.long
def test_a_standalone_container_has_its_usage(sign_in: SignIn, clean: Playground) -> None:
    """Its page shows what it uses. Once it has stopped, it leaves the overview, but is listed until it is removed."""
    clean.orch("run", "-d", "--name", "solo", "--stop-timeout", "0", "test:1", "sleep", "600")
    tab = sign_in(clean)
    tab.role("link", "solo").first.click()
    expect(tab.role("region", "Tasks").get_by_role("row", name="solo")).to_contain_text("iB")
    expect(tab.role("region", "Tasks and their usage")).to_contain_text("Memory")
    clean.orch("task", "kill", "solo")
    expect(tab.page.locator(".lead")).to_have_text("Stopped.")
    expect(tab.role("region", "Earlier tasks")).to_contain_text("137")
    tab.role("link", "Overview").click()
    expect(tab.role("region", "Services and nodes")).not_to_contain_text("solo")
    tab.role("link", "Stacks").click()
    expect(tab.role("region", "Services").get_by_role("row", name="solo")).to_contain_text("stopped")
    tab.role("link", "solo").click()
    clean.orch("task", "rm", "solo")
    expect(tab.role("heading", "There is no service or container solo")).to_be_visible()
