"""Services with dots in their names work like any other, and capture no lookups on a shared network."""

from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for

STACK = """\
x-server: &server
  image: test:1
  command: [sh, -c, 'mkdir /www; echo $$ME > /www/me; echo "I am $$ME"; exec httpd -f -p 80 -h /www']
  environment: {ME: "{{.Service.Name}}/{{.Task.Slot}}"}
  stop_signal: KILL
services:
  web:
    <<: *server
    depends_on: [web.api]
  web.api:
    <<: *server
    hostname: "{{.Service.Name}}-{{.Task.Slot}}"
    volumes: ["data:/data"]
    deploy: {replicas: 2}
  log.agent:
    <<: *server
    deploy: {mode: global}
volumes:
  data: {name: "{{.Service.Name}}.{{.Task.Slot}}"}
"""
ON_SHARED_NETWORK = """\
services:
  NAME: {image: test:1, command: [sleep, "1000000"], stop_signal: KILL, networks: [shared]}
networks:
  shared: {name: dots-shared, external: true}
"""


@pytest.mark.slow
def test_commands_and_dns_accept_names_with_dots(trio: Playground, tmp_path: Path) -> None:
    """`web`, `web.api` and their tasks are never confused, even after their removal."""

    def answer(host: str) -> str:
        command = ("exec", "dots_web", "timeout", "5", "wget", "-qO-", f"http://{host}/me")
        return wait_for(lambda: trio.orch(*command, ok=False).stdout, f"an answer from {host}").strip()

    node = trio.node_layout(2).hostname
    try:
        trio.deploy("dots", STACK)
        assert answer("web.api").startswith("dots_web.api/")
        assert answer("tasks.web.api.dots_default").startswith("dots_web.api/")
        assert answer("2.web.api") == answer("dots_web.api-2") == "dots_web.api/2"
        assert trio.orch("exec", "web.api.2", "cat", "/www/me").stdout == "dots_web.api/2\n"
        assert trio.orch("exec", f"log.agent.{node}", "cat", "/www/me").stdout.startswith("dots_log.agent/")
        trio.orch("cp", "web.api.1:/www/me", str(tmp_path / "me"))
        assert (tmp_path / "me").read_text() == "dots_web.api/1\n"
        assert "dots_web.api.2" in trio.orch("volume", "ls").stdout
        refusal = trio.orch("service", "create", "--name", "dots_web.2", "test:1", ok=False)
        assert "reads as a task of a service dots_web" in refusal.stderr
    finally:
        trio.orch("stack", "rm", "--volumes", "--yes", "dots")
    assert trio.orch("logs", "--raw", "dots_web.api.2").stdout == "I am dots_web.api/2\n"
    assert trio.orch("logs", "--raw", "dots_web").stdout == "I am dots_web/1\n"
    assert len(trio.orch("logs", "--raw", f"dots_log.agent.{node}").stdout.splitlines()) == 1


@pytest.mark.long
def test_a_team_captures_no_domain_on_a_shared_network(trio: Playground) -> None:
    """Its service `example.test` answers in its own stack, and not in another team's."""

    def resolves(service: str, name: str) -> bool:
        return trio.orch("exec", service, "nslookup", "-type=a", f"{name}.", ok=False).status == 0

    trio.orch("network", "create", "dots-shared")
    try:
        with trio.team("dotted", networks=["dots-shared"]), trio.team("plain", networks=["dots-shared"]):
            member = trio.user("dotter", "--team", "dotted")
            file = trio.file(ON_SHARED_NETWORK.replace("NAME", "example.test"))
            trio.orch("deploy", "--stack", "dotted", file, env=member)
            trio.deploy("plain", ON_SHARED_NETWORK.replace("NAME", "client"))
            assert trio.orch("exec", "example.test.1", "echo", "mine", env=member).stdout == "mine\n"
            wait_for(lambda: resolves("dotted_example.test", "example.test"), "its own name")
            wait_for(lambda: resolves("plain_client", "plain_client"), "the other stack's name")
            assert not resolves("plain_client", "example.test")
            assert not resolves("plain_client", "dotted_example.test")
    finally:
        trio.orch("network", "rm", "dots-shared", ok=False)
