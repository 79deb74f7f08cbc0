"""Users reach a playground's routes from their machine, and see them in the web UI."""

import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground, wait_for
from support.web.browser import SignIn
from support.web.users import add_user, environment

pytestmark = pytest.mark.long

STACK = """\
services:
  web:
    image: test:1
    command: [sh, -c, 'echo version %d > /index.html; exec httpd -f -p 8080 -h /']
    stop_signal: KILL
    expose: [8080]
    deploy: {update_config: {monitor: 1ms}}
    x-orch:
      routes: [deli.localhost, {host: www.localhost, redirect: deli.localhost}]
      canary: {replicas: 1, traffic: 50%%}
"""


@pytest.fixture(autouse=True)
def teams(clean: Playground) -> Iterator[None]:
    with clean.team("deli", domains=["deli.localhost", "www.localhost"]), clean.team("diner"):
        yield


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_routes_answer_on_this_machine_and_show_their_requests(
    sign_in: SignIn, clean: Playground, tmp_path: Path
) -> None:
    """The URL answers as soon as the deploy returns, each revision has its figures, and the ports are given back."""
    root = tmp_path / "root.crt"
    curl = ["curl", "-sSf", "--noproxy", "*", "--max-time", "10", "--cacert", str(root)]
    assert "web: https://deli.localhost\n" in clean.deploy("deli", STACK % 1).stdout
    root.write_text(clean.orch("route", "ca").stdout)
    assert subprocess.check_output([*curl, "-L", "http://www.localhost"], text=True) == "version 1\n"

    for user, listed in (("deli", ["deli.localhost", "www.localhost"]), ("diner", [])):
        add_user(clean, f"routes-{user}", "--team", user)
        env = environment(clean, f"routes-{user}")
        assert clean.orch("route", "ls", "-q", env=env).stdout.split() == listed
        assert clean.orch("route", "ca", env=env).stdout == root.read_text()
    again = clean.orch("deploy", "--stack", "deli", clean.file(STACK % 1), env=environment(clean, "routes-deli"))
    assert "web: https://deli.localhost\n" in again.stdout

    tab = sign_in(clean, "routes-deli")
    tab.go("stacks/deli")
    routes = tab.role("region", "Routes")
    expect(routes.get_by_role("link", name="deli.localhost")).to_have_attribute("href", "https://deli.localhost")
    expect(routes).to_contain_text("redirect to deli.localhost")
    expect(routes).to_contain_text("expires in")

    clean.deploy("deli", STACK % 2)
    answers = subprocess.check_output([*curl, *["https://deli.localhost"] * 40], text=True)
    assert set(answers.splitlines()) == {"version 1", "version 2"}
    tab.go("services/deli_web")
    expect(routes.get_by_role("row").nth(1)).to_contain_text(re.compile(r"41 \("), timeout=40_000)
    for name in ("canary revision", "earlier revision"):
        expect(routes.get_by_role("row", name=name)).to_contain_text("/s")
    assert not {variant: flaws for variant in tab.variants() if (flaws := tab.flaws())}

    clean.orch("stack", "rm", "deli")
    wait_for(lambda: not is_listening(80) and not is_listening(443), "the host's ports to be free")
