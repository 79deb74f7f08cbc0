"""A team member changes a stack's variables with the web UI alone."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground
from support.web.browser import SignIn, Tab
from support.web.users import add_user

#: The service exits if its database is wrong. Its config has a variable too.
STACK = """\
# The stall's web server.
services:
  web:
    image: test:1
    command: [sh, -c, 'case $$DATABASE in *wrong*) exit 7;; esac; sleep 3600']
    environment: {DATABASE: "${DATABASE:-right}", BANNER: "${BANNER:-Welcome}"}
    env_file: stall.env
    configs: [{source: site, target: /site.conf}]
    secrets: [key]
    x-orch: {secret_environment: {KEY: key}}
    stop_grace_period: 0s
    healthcheck: {test: '[ $$DATABASE = right ]', interval: 1h, start_period: 1h, start_interval: 100ms}
    deploy:
      update_config: {failure_action: pause, monitor: 1ms}
      rollback_config: {monitor: 1ms}
configs:
  site: {content: "theme=${THEME:-plain}"}
secrets:
  key: {file: stall.key}
"""


def set_variables(tab: Tab, **variables: str) -> None:
    """Changes variables of the stack stall in one release, and checks that their values are shown nowhere."""
    tab.role("link", "Variables").click()
    for name, value in variables.items():
        tab.role("button", f"Set {name}").click()
        tab.role("textbox", f"New value of {name}").fill(value)
    tab.page.keyboard.press("Enter")
    expect(tab.role("dialog")).to_contain_text("orch env set stall " + " ".join(f"{name}=…" for name in variables))
    expect(tab.role("dialog")).to_contain_text(f"variables.{min(variables)}")
    tab.confirm("Deploy")
    exposed = "".join([*tab.received, tab.page.url, browser_storage(tab)])
    assert not [value for value in variables.values() if value in exposed]


def browser_storage(tab: Tab) -> str:
    return str(tab.page.evaluate("JSON.stringify([sessionStorage, localStorage])"))


@pytest.mark.slow
def test_nothing_that_was_rolled_back_returns_with_the_next_variable(sign_in: SignIn, clean: Playground) -> None:
    """The failed release has changed a variable of the environment and one of a config."""
    with clean.team("stall"):
        path = Path(clean.file(STACK))
        path.with_name("stall.env").write_text("MODE=fast\n")
        path.with_name("stall.key").write_text("hunter2")
        clean.orch("deploy", "--stack", "stall", str(path))
        add_user(clean, "tess", "--team=stall")
        tab = sign_in(clean, "tess")
        tab.go("stacks/stall")

        set_variables(tab, DATABASE="the-wrong-one", THEME="garish")
        expect(tab.text("Release 2 did not succeed, so its changes are not stored")).to_be_visible()
        expect(tab.role("row", re.compile("^DATABASE"))).to_contain_text("Not stored")
        tab.role("link", "File").click()
        expect(tab.text("These are the files of release 1")).to_be_visible()
        expect(tab.role("textbox", "Stack file")).to_have_value(STACK)
        tab.role("button", "Roll back to release 1").first.click()
        tab.confirm("Roll back")
        tab.role("link", "Variables").click()
        expect(tab.text("Release 3 has succeeded")).to_be_visible()

        set_variables(tab, BANNER="Summer sale\nToday only")
        expect(tab.text("Release 4 has succeeded")).to_be_visible()
        expect(tab.role("row", re.compile("^BANNER"))).to_contain_text("Stored with the stack")
        seen = clean.orch("exec", "stall_web", "sh", "-c", 'echo "$BANNER $DATABASE $MODE $KEY"; cat /site.conf')
        assert seen.stdout == "Summer sale\nToday only right fast hunter2\ntheme=plain"

        tab.go("services/stall_web")
        expect(tab.role("row", re.compile("^KEY"))).to_contain_text("from the secret stall_key")
        assert "Summer sale" not in "".join(tab.received)
        tab.role("button", "Show the value of BANNER").click()
        expect(tab.role("row", re.compile("^BANNER"))).to_contain_text("Summer sale")

        tab.go("stacks/stall/file")
        expect(tab.role("textbox", "Stack file")).to_be_visible()
        expect(tab.role("textbox", "stall.env")).to_be_hidden()
        tab.page.locator("summary", has_text="stall.env").click()
        tab.role("textbox", "stall.env").fill("MODE=confidential")
        draft = STACK.replace(":-right", ":-wrong") + "# a draft"
        tab.role("textbox", "Stack file").fill(draft)
        assert "a draft" in browser_storage(tab)
        assert "confidential" not in browser_storage(tab)
        tab.role("button", "Show the plan").click()
        expect(tab.role("dialog").get_by_role("table", name="Changes")).to_contain_text("MODE")

        tab.confirm("Deploy")
        tab.role("link", "File").click()
        expect(tab.text("These are the files of release 4")).to_be_visible()
        expect(tab.role("textbox", "Stack file")).to_have_value(STACK)
        tab.role("button", "Restore my last changes").click()
        expect(tab.role("textbox", "Stack file")).to_have_value(draft)
        tab.role("button", "Discard changes").click()
