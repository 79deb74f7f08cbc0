"""A stack of 0.3.0 with every old key in every place, and the requests that show whether the keys are in force."""

import re
from functools import partial
from pathlib import Path

from support.cluster.playground_driver import Playground, wait_for
from support.cluster.strangers import status_of
from support.cluster.web_clients import Site
from support.docker.clients import ApiClient

_NEW_NAMES = {
    "allow": "allow_ips",
    "passwords": "basic_auth",
    "login": "forward_auth",
    "public": "public_paths",
    "calm_period": "scale_down_delay",
    "docker_api_prefix": "docker_api_team",
}
PROTECTED_HOST = "ips.label.internal"
#: Forward authentication asks for a page that does not exist, and so refuses everybody.
_STACK = """
x-web: &web
  image: test:1
  command: [sh, -c, "echo secret >/index.html; echo open >/hooks; exec httpd -f -h /"]
  stop_signal: KILL
x-tool: &tool
  image: test:1
  stop_signal: KILL
  volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
x-placement: &placement {constraints: [node.labels.tools == yes]}
services:
  file:
    <<: *web
    x-orch:
      routes:
        - {host: ips.file.internal, port: 80, allow: [192.0.2.0/24]}
        - {host: basic.file.internal, port: 80, passwords: users, public: [/hooks]}
        - {host: forward.file.internal, port: 80, login: auth.internal/verify}
        - {host: auth.internal, port: 80}
      autoscale: {max: 2, requests: 10000, calm_period: 90s}
  label:
    <<: *web
    deploy:
      labels:
        orch.routes: >-
          ips.label.internal,port=80,allow=192.0.2.0/24
          basic.label.internal,port=80,passwords=users,public=/hooks
          forward.label.internal,port=80,login=auth.internal/verify
        orch.autoscale: max=2,requests=10000,calm_period=90s
  tool-file:
    <<: *tool
    x-orch: {docker_api_prefix: shop}
    deploy: {mode: global, placement: *placement}
  tool-label:
    <<: *tool
    deploy: {mode: global, placement: *placement, labels: {orch.docker_api_prefix: shop}}
  tool-container-label:
    <<: *tool
    labels: {orch.docker_api_prefix: shop}
    deploy: {mode: global, placement: *placement}
secrets:
  users: {external: true}
"""
_TEAM_STACK = """
services:
  app:
    image: test:1
    stop_signal: KILL
    deploy: {mode: global, placement: {constraints: [node.labels.tools == yes]}}
"""
#: The status that a stranger gets for each kind of host and path.
_STATUSES = {("ips", "/"): 403, ("basic", "/"): 401, ("basic", "/hooks"): 200, ("forward", "/"): 404}


def deploy(playground: Playground, *hostnames: str) -> None:
    """Deploys the stack with the old release. Each of the two named nodes gets a Docker socket of every kind."""
    for hostname in hostnames:
        playground.orch("node", "update", "--label-add", "tools=yes", hostname)
    playground.orch("team", "create", "shop")
    playground.orch("secret", "create", "users", "-", stdin="ann:open sesame")
    playground.deploy("shop", _TEAM_STACK)
    playground.deploy("keys", _STACK)
    wait_for(lambda: _statuses(playground) == _expected_statuses(playground), "the routes on all nodes", 60)


def _expected_statuses(playground: Playground) -> dict[tuple[str, str, str], int]:
    return {
        (str(node.address), f"{kind}.{form}.internal", path): status
        for node in playground.nodes
        for form in ("file", "label")
        for (kind, path), status in _STATUSES.items()
    }


def _statuses(playground: Playground) -> dict[tuple[str, str, str], int]:
    return {
        (address, host, path): status_of(Site(host, address, Path()), path)
        for address, host, path in _expected_statuses(playground)
    }


def _visible_services(pid: int) -> set[str]:
    """Returns the services whose containers a task's Docker socket lists, or none while its node is starting."""
    try:
        response = ApiClient(Path(f"/proc/{pid}/root/dev/orch/docker.sock")).request("GET", "/containers/json")
    except OSError:
        return set()
    if response.status >= 500:
        return set()
    assert response.status == 200, response
    return {each["Labels"]["com.docker.swarm.service.name"] for each in response.json()}


def check_protection(playground: Playground) -> None:
    """Every node applies every access rule, and every socket shows only its team's containers."""
    assert _statuses(playground) == _expected_statuses(playground)
    pids = [task.status.container.pid for task in playground.running() if task.service_name.startswith("keys_tool")]
    assert len(pids) == 6
    for pid in pids:
        assert wait_for(partial(_visible_services, pid), "an answer on a task's socket", 60) == {"shop_app"}


def check_listing(output: str) -> None:
    """The output of `orch node upgrade` names the stack, and each old key with its new name."""
    (line,) = re.findall(r"(?m)^  \w+: .*", output)
    assert line.startswith("  keys: ")
    expected = {*_NEW_NAMES.items(), ("orch.docker_api_prefix", "orch.docker_api_team")}
    assert set(re.findall(r"([\w.]+) is now ([\w.]+)", line)) == expected


def check_redeploy(playground: Playground) -> None:
    """The old file is refused, and the corrected file deploys without replacing a task."""
    before = {task.id for task in playground.running()}
    refusal = playground.deploy("keys", _STACK, ok=False)
    assert refusal.status
    assert "allow_ips" in refusal.stderr
    playground.deploy("keys", re.sub(rf"\b({'|'.join(_NEW_NAMES)})\b", lambda old: _NEW_NAMES[old[0]], _STACK))
    assert {task.id for task in playground.running()} == before
    check_protection(playground)
