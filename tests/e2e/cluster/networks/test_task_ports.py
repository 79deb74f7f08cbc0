"""HTTP and TCP health checks and `orch port-forward`, which both connect to a task from inside its network."""

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from support.cluster.commands import dial, exchange, forwarding
from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.long

CHECKED = """
x-common: &common
  image: test:1
  stop_grace_period: 0s
  healthcheck: {interval: 200ms, start_period: 20s, start_interval: 100ms}
  x-orch: {healthcheck: {http: 80/hostname}}
services:
  loopback: {<<: *common, command: "httpd -f -h /etc -p 127.0.0.1:80", network_mode: none}
  ipv6: {<<: *common, command: "httpd -f -h /etc -p [::1]:80", userns_mode: auto}
  address: {<<: *common, command: [sh, -c, "httpd -f -h /etc -p $$(hostname -i):80"]}
  late: {<<: *common, command: [sh, -c, "sleep 1; httpd -f -p 81"], x-orch: {healthcheck: {tcp: 81}}}
  web:
    <<: *common
    command: [sh, -c, "mkdir /www; touch /www/up; httpd -f -h /www"]
    expose: [80]
    depends_on: {late: {condition: service_healthy}}
    x-orch: {healthcheck: {http: /up}}
"""
SERVERS = """
services:
  db:
    image: test:1
    stop_grace_period: 0s
    command:
      - sh
      - -c
      - |
        nc -ll -p 7 -e cat & nc -ll -p 8 -e sha256sum & nc -ll -p 9 -e yes &
        httpd -f -p 127.0.0.1:80 -h /etc
    healthcheck: {interval: 200ms, start_period: 20s}
    x-orch: {healthcheck: {tcp: 80}}
"""


def test_checks_find_the_server_and_notice_its_failure(clean: Playground) -> None:
    """Any local address passes. After a restart of orchd, checks continue, and a failure is explained."""
    clean.deploy("checked", CHECKED)
    before = {task.id for task in clean.running()}
    assert len(before) == 5
    clean.restart_daemon()
    wait_for(lambda: clean.orch("exec", "checked_web", "rm", "/www/up", ok=False).status == 0, "the node")
    reason = "GET /up on port 80 returned status 404"
    wait_for(lambda: reason in clean.orch("explain", "checked_web", ok=False).stdout, "the explanation")
    assert len(before & {task.id for task in clean.running()}) == 4
    update = ("service", "update", "--health-tcp=82", "--health-start-period=1ms", "--update-failure-action=rollback")
    result = clean.orch(*update, "checked_late", ok=False)
    assert result.status
    assert "nothing listens on port 82" in result.stdout + result.stderr


def test_forwarded_connections_behave_like_tcp(clean: Playground) -> None:
    """Large, half-closed, stalled and simultaneous connections work, and new ones follow an update."""
    clean.deploy("shop", SERVERS)
    data, request = os.urandom(32 << 20), b"GET /hostname HTTP/1.0\r\n\r\n"
    with (
        forwarding(clean, "shop_db", "0:7", "0:8", ":9", "0:80", "0:81") as (echo, digest, flood, web, closed),
        dial(flood) as stalled,
        dial(echo) as idle,
    ):
        assert exchange(dial(echo), data) == data
        assert exchange(dial(digest), data).split()[0].decode() == hashlib.sha256(data).hexdigest()
        with ExitStack() as opened:
            for connection in [opened.enter_context(dial(web)) for _ in range(200)]:
                # No FIN: httpd's short backlog overflows, and the kernel would reject it as a wrong SYN cookie.
                connection.sendall(request)
                with connection, connection.makefile("rb") as reader:
                    assert b"200 OK" in (first := reader.read()), (clean.folder / "forward.log").read_text()
        with ExitStack() as opened:
            accepted = []
            for _ in range(200):
                accepted.append(connection := opened.enter_context(dial(echo)))
                connection.sendall(b"?")
                assert connection.recv(1) == b"?"
            with ThreadPoolExecutor(len(accepted)) as pool:
                assert set(pool.map(lambda each: exchange(each, request), accepted)) == {request}
        assert exchange(idle, b"still there") == b"still there"
        assert stalled.recv(2) == b"y\n"
        stalled.close()
        wait_for(lambda: " yes\n" not in clean.orch("top", "shop_db").stdout.replace("-e yes", ""), "the end of yes")
        with pytest.raises(ConnectionResetError), dial(closed) as connection:
            connection.recv(1)
        assert "nothing listens on port 81" in (clean.folder / "forward.log").read_text()
        assert "already in use" in clean.orch("port-forward", "shop_db", f"{web}:80", ok=False).stderr
        clean.orch("service", "update", "--hostname", "second", "shop_db")
        assert not first.endswith(b"second\n")
        assert exchange(dial(web), request).endswith(b"second\n")
        left_open = dial(flood)
        assert left_open.recv(1)
    with left_open, suppress(ConnectionResetError):
        while left_open.recv(1 << 20):
            pass
        pytest.fail("an interrupted connection looks complete")


def test_forwarding_has_the_rights_of_exec(clean: Playground) -> None:
    """Remote users reach exactly the tasks that they can run commands in, and each connection is audited."""
    clean.deploy("dock", SERVERS)
    clean.deploy("dock-node", "services: {db: {image: test:1, network_mode: host, stop_grace_period: 0s}}")
    with clean.team("dock", kept=["dock-node"]), clean.team("doc"):
        member, stranger = clean.user("docker", "--team=dock"), clean.user("doctor", "--team=doc")
        reader = clean.user("reader", "--role=read")
        for env, target in ((reader, "dock_db"), (stranger, "dock_db"), (member, "dock-node_db")):
            assert clean.orch("exec", target, "true", env=env, ok=False).status
            assert clean.orch("port-forward", target, "0:7", env=env, ok=False).status
        with forwarding(clean, "dock_db.1", "0:7", env=member) as (echo,):
            assert exchange(dial(echo), b"hello") == b"hello"
    audit = ("events", "--audit", "--no-follow")
    wait_for(lambda: "connect to port 7 of dock_db.1" in clean.orch(*audit).stdout, "the audit record")


def test_forwarding_outlives_its_manager(healthy_cluster: Playground, tmp_path: Path) -> None:
    """After the loss of the manager that it uses, new connections go through another one."""
    env = {"ORCH_CONFIG": str(tmp_path / "config")}
    healthy_cluster.deploy("shop", f"{SERVERS}    deploy: {{placement: {{constraints: [node.role==worker]}}}}")
    (tmp_path / "ann").write_text(healthy_cluster.user_context("ann", "--role", "admin"))
    healthy_cluster.orch("context", "import", "ann", str(tmp_path / "ann"), env=env)

    def echoes() -> bool:
        with suppress(OSError):
            return exchange(dial(echo), b"hello") == b"hello"
        return False

    with forwarding(healthy_cluster, "shop_db", "0:7", env=env | {"ORCH_HOST": "ann"}) as (echo,):
        assert echoes()
        healthy_cluster.power_off(healthy_cluster.leader())  # the context lists it first
        wait_for(echoes, "another manager", 60)


POD = """
x-common: &common {{image: test:1, stop_grace_period: 0s}}
services:
  main: {{<<: *common, command: "nc -ll -p 7 -e cat", {settings}}}
  sidecar:
    <<: *common
    network_mode: service:main
    command: [sh, -c, "httpd -f -h /etc -p $$(hostname -i):80"]
    healthcheck: {{interval: 200ms, start_period: 20s}}
    x-orch: {{healthcheck: {{http: 80/hostname}}}}
"""


def test_a_pod_is_no_way_into_a_privileged_task(clean: Playground) -> None:
    """A sidecar is checked and reached in its target's network, so the target has only what the team may have."""
    with clean.team("peas"):
        clean.deploy("peas", POD.format(settings=""))
        with forwarding(clean, "peas_sidecar", "0:7", env=clean.user("podder", "--team=peas")) as (echo,):
            assert exchange(dial(echo), b"hello") == b"hello"
        socket = "volumes: ['/var/run/docker.sock:/var/run/docker.sock'], x-orch: {docker_api: admin}"
        for settings in ("privileged: true", socket):
            refused = clean.deploy("peas", POD.format(settings=settings), "--grant", ok=False)
            assert "exceeds what team peas may use" in refused.stderr


def test_a_sidecar_that_binds_its_host_name_is_reached_from_outside(clean: Playground) -> None:
    """The name resolves to the pod's address."""
    clean.deploy("pod", POD.format(settings="") + "  client: *common\n")
    assert clean.orch("exec", "pod_client", "wget", "-qO-", "http://main/hostname").stdout
