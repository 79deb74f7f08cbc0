"""The dialogs of actions, the editor and the terminal, in a browser."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import WebSocketRoute, expect

from support.cluster.playground_driver import Playground, wait_for
from support.web.browser import SignIn, Tab
from support.web.users import add_user

pytestmark = pytest.mark.long
SHOP = """services:
  web:
    image: test:1
    init: true
    environment: {V: "1"}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}, update_config: {monitor: 100ms}}
"""


@pytest.fixture
def shop(trio: Playground) -> Iterator[Playground]:
    trio.deploy("shop", SHOP)
    yield trio
    for stack in trio.orch("stack", "ls", "--format", "{{.Name}}").stdout.split():
        trio.orch("stack", "rm", stack)


def check(tab: Tab, text: str) -> None:
    """Waits for a text in the dialog, which must then be accessible."""
    expect(tab.role("dialog")).to_contain_text(text)
    assert not tab.accessibility_violations()


def press(tab: Tab, name: str) -> None:
    tab.role("dialog").get_by_role("button", name=name, exact=True).click()


def test_a_preview_is_confirmed_once_and_not_after_a_change(shop: Playground, sign_in: SignIn) -> None:
    tab = sign_in(shop)
    tab.go("services/shop_web")
    tab.role("button", "Scale").click()
    tab.role("spinbutton", "Replicas").fill("5")
    check(tab, "2 tasks of shop_web would find no node")
    shop.orch("service", "scale", "shop_web=3")
    press(tab, "Scale")
    check(tab, "changed shop_web after this preview")
    press(tab, "Look again")
    tab.role("spinbutton", "Replicas").fill("1")
    check(tab, "stops 2 tasks")
    tab.page.keyboard.press("Enter")
    expect(tab.role("dialog")).to_have_count(0)
    expect(tab.role("button", "Scale")).to_be_focused()
    tab.role("button", "Restart").click()
    check(tab, "replaces 1 task")
    tab.role("dialog").get_by_role("button", name="Restart").evaluate("(button) => { button.click(); button.click() }")
    expect(tab.role("dialog")).to_have_count(0)
    assert shop.services()["shop_web"].spec.task.force_update == 1


def test_a_lost_connection_leaves_the_outcome_open(shop: Playground, sign_in: SignIn) -> None:
    def cut_at_act(page: WebSocketRoute) -> None:
        server = page.connect_to_server()
        page.on_message(lambda text: server.close() if '"call":"act"' in str(text) else server.send(text))

    tab = sign_in(shop)
    tab.page.route_web_socket(re.compile(""), cut_at_act)
    tab.go("services/shop_web")
    tab.page.reload()
    tab.role("button", "Restart").click()
    press(tab, "Restart")
    check(tab, "the outcome is unknown")


def test_a_file_is_edited_deployed_and_rolled_back(shop: Playground, sign_in: SignIn) -> None:
    tab = sign_in(shop)
    tab.go("stacks/shop/file")
    file = tab.role("textbox", "Stack file")
    expect(file).to_have_value(re.compile("test:1"))
    assert not tab.accessibility_violations()
    for text, answer in (
        (file.input_value(), "Nothing changes"),
        (SHOP + "    env_file: /etc/passwd\n    label_file: x", ".yml:7"),
        (SHOP.replace("replicas: 2", "replicas: 3") + "    privileged: true", "take over a node"),
    ):
        if tab.role("dialog").count():
            press(tab, "Cancel")
        file.fill(text)
        tab.role("button", "Show the plan").click()
        check(tab, answer)
    expect(tab.role("button", "Deploy")).to_be_disabled()
    tab.role("checkbox", "I accept this").check()
    press(tab, "Deploy")
    expect(tab.role("table", "Changes")).to_contain_text("privileged")
    tab.role("button", "Roll back to release 1").click()
    check(tab, "orch stack rollback shop --to 1")
    tab.role("checkbox", "Keep the present secrets").check()
    check(tab, "orch stack rollback shop --to 1 --keep-secrets")
    tab.page.set_viewport_size({"width": 390, "height": 844})
    tab.page.emulate_media(color_scheme="dark")
    check(tab, "deploy.replicas")
    assert tab.overflow() <= 0
    press(tab, "Roll back")
    expect(tab.text("What release 3 changed")).to_be_visible()


def test_the_terminal_survives_a_flood_and_ends_with_its_user(shop: Playground, sign_in: SignIn) -> None:
    add_user(shop, "sam", "--role", "admin")
    tab = sign_in(shop, "sam")
    tab.go("services/shop_web")
    tab.role("button", "Shell").click()
    check(tab, "orch exec -it")
    press(tab, "Open")
    check(tab, "leaves the terminal")
    screen, keyboard = tab.page.locator(".xterm-rows"), tab.page.keyboard
    keyboard.type("yes\n")
    expect(screen).to_contain_text("yyyyyyyy")
    keyboard.press("Control+c")
    keyboard.type("clear; printf '\\033[38;2;255;128;0mok%s\\033[0m\\n' $((6*7)); ls /\n")
    expect(screen.get_by_text("ok42")).to_have_css("color", "rgb(255, 128, 0)")
    keyboard.press("Escape")
    check(tab, "ok42")
    keyboard.press("Control+m")
    expect(tab.role("button", "Close")).to_be_focused()
    shop.orch("user", "rm", "sam")
    tab.expects_network_errors = True

    def has_ended() -> bool | None:
        return all(" sh\n" not in shop.orch("exec", task.id, "ps").stdout for task in shop.running("shop_web")) or None

    wait_for(has_ended, "the shell's end")
