"""Installs orch on virtual hosts, and runs a small site on them."""

import re
import subprocess
from pathlib import Path

from support.cluster.playground_driver import wait_for
from support.cluster.privileges import assert_unprivileged
from support.guest.hosts import Host

LIMIT_S = 300
REMOVE = "apt-get remove -y orch"
DOCKERFILE = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox --install -s /bin; echo hello >/index.html"]
"""
WEB = """\
services:
  web:
    image: box:1
    init: true
    command: [httpd, -f, -p, "80", -h, /]
    ports: ["8080:80"]
    x-orch: {routes: [site.test]}
    deploy: {mode: global, resources: {limits: {memory: 64M}}}
"""


def start_site(host: Host, busybox: Path) -> None:
    host.install()
    host.run("orch cluster init")
    wait_for_nodes(host, "Ready")
    build_box(host, busybox)
    host.write("web.yml", WEB)
    host.run("orch deploy --stack site web.yml")
    wait_for_site(host)


def build_box(host: Host, busybox: Path) -> None:
    host.run("mkdir box && cat >box/busybox && chmod 755 box/busybox", stdin=busybox.read_bytes())
    host.write("box/Dockerfile", DOCKERFILE)
    host.run("orch build -t box:1 box")


def form_cluster(hosts: list[Host]) -> None:
    """Starts the daemons of three hosts, and makes each a manager."""
    for host in hosts:
        host.run("systemctl enable --now orchd")
    first, *others = hosts
    # On these slow hosts, init and join may stop waiting before the manager is up. The node carries on regardless.
    first.run("orch cluster init", check=False)
    token = wait_for(lambda: first.run("orch cluster token --quiet manager", check=False), "a join token", LIMIT_S)
    for host in others:
        host.run(f"orch cluster join --token {token.strip()} {first.address}", check=False)
    wait_for(lambda: has_three_managers(first), "three managers", LIMIT_S)


def has_three_managers(host: Host) -> bool:
    return len(re.findall(r"Ready +Active +(?:Leader|Reachable)", host.run("orch node ls", check=False))) == 3


def assert_runs_without_root(manager: Host) -> None:
    """The manager and the gateway run as their own users, which cannot read the node's data or each other's."""
    manager.run("bash -c 'exec 3<>/dev/tcp/127.0.0.1/2388; printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3'")
    for part in ("manager", "gateway"):
        status = manager.run(f"cat /proc/$(pgrep -f '[-]m orch_{part} ')/status")
        assert_unprivileged(status, int(manager.run(f"id -u orch-{part}")))
        others = "orch-gateway" if part == "manager" else "orch-manager"
        paths = f"/var/lib/orch/* /run/orch/tasks /run/orch/runtime /run/orch/network /run/orch/{others}"
        find = f"find {paths} -maxdepth 0 -readable -printf '%f\\n'"
        readable = manager.run(f"cd / && setpriv --reuid orch-{part} --regid orch-{part} --init-groups {find}").split()
        assert [
            name for name in readable if part == "gateway" or not name.startswith(("manager", "certificates"))
        ] == []


def assert_only_data_is_left(host: Host, *kept: str) -> None:
    """Nothing of orch is left outside its state directory, except what has one of the words in `kept`."""
    state = host.run(
        "ps -eo args; cat /proc/mounts /etc/passwd /etc/group; ip link; nft list tables; systemctl --all; "
        "find /sys/fs/cgroup -type d; find /etc /opt /run /tmp /usr/local; true"
    )
    names = ("orch", "orn-", "httpd", "haproxy -", "bin/docker", "docker.sock")
    left = [line for line in state.splitlines() if any(name in line for name in names)]
    assert [line for line in left if not any(word in line for word in kept)] == []
    host.run("test -d /var/lib/orch/volumes")
    assert host.run("stat --format %a /var/lib/orch") == "700\n"


def wait_for_nodes(manager: Host, *statuses: str) -> None:
    command = "orch node ls --format '{{.Status}}'"
    limit_s = LIMIT_S * manager.slowdown
    wait_for(lambda: tuple(manager.run(command, check=False).split()) == statuses, f"nodes are {statuses}", limit_s)


def fetch(host: Host, *urls: str) -> str:
    """Returns the pages that a client outside the cluster gets, one after another. site.test resolves to the host."""
    curl = ["curl", "--silent", "--noproxy", "*", "--max-time", str(10 * host.slowdown), "--insecure"]
    curl += ["--resolve", f"site.test:443:{host.address}", *urls]
    command = ["nsenter", f"--net={host.namespace}", *curl]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def wait_for_site(*hosts: Host, with_port: bool = True) -> None:
    """Waits until each host runs a web server and answers a client outside the cluster. The first is the manager.

    Without `with_port`, only the route is tried, and not the published port.
    """

    def serves(host: Host) -> bool:
        # Several connections, so that the balancer also picks the other host's task.
        urls = [f"http://{host.address}:8080/"] * 6 if with_port else []
        urls += ["https://site.test/"] * 2
        return fetch(host, *urls) == "hello\n" * len(urls)

    for host in hosts:
        host.run("until pgrep httpd; do sleep 1; done", timeout_s=LIMIT_S)
    wait_for_nodes(hosts[0], *["Ready"] * len(hosts))
    limit_s = LIMIT_S * hosts[0].slowdown
    wait_for(lambda: all(map(serves, hosts)), "the published port and the route answer on every host", limit_s)
