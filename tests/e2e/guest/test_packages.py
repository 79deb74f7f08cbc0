"""The life of orch's package on hosts with systemd: installation, upgrades, failures and removal."""

import shutil
import time
from pathlib import Path

import pytest

from orch_agent.host.processes import NETWORK_MODULE
from orch_proto.version import VERSION
from support.cluster import load
from support.cluster.old_release import NEXT_VERSION, OLD_COMMIT, OLD_VERSION, OLDER_COMMITS
from support.cluster.playground_driver import wait_for
from support.guest.hosts import Host, booted
from support.guest.installed_site import (
    DOCKERFILE,
    LIMIT_S,
    REMOVE,
    WEB,
    assert_only_data_is_left,
    assert_runs_without_root,
    build_box,
    wait_for_nodes,
    wait_for_site,
)
from support.guest.loaded_site import PORT, deploy
from support.guest.releases import Laptop, address, install_command, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

APT_INSTALL = "apt-get install -qq -y --no-install-recommends"
STACK = """\
services:
  web:
    image: box:1
    command: [sh, -c, "trap 'echo stopped >/data/last; exit' TERM; httpd -f -p 80 -h / & wait"]
    ports: ["8080:80"]
    volumes: ["data:/data", "memory:/memory"]
    x-orch: {routes: [site.test]}
volumes:
  data:
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
"""
SETTINGS = "/etc/systemd/system/orchd.service.d/override.conf"
#: Starts a server whose certificate is from a CA of the host's own, which lacks the key usage extension as most do.
SERVE_WITH_LOCAL_CA = """\
set -e
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=local -keyout ca.key -out local.crt
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \\
  -addext basicConstraints=CA:FALSE -CA local.crt -CAkey ca.key -keyout key.pem -out server.pem
systemd-run --unit local-server --same-dir /opt/orch/current/bin/python -c "
import http.server, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers['Content-Length'])); self.send_response(204); self.end_headers()
server, context = http.server.HTTPServer(('127.0.0.1', 4433), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain('server.pem', 'key.pem')
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()"
until curl -sk https://localhost:4433 >/dev/null; do sleep 1; done
"""


def step(name: str) -> None:
    print(time.strftime("%T"), name, flush=True)


def versions_in_use(host: Host) -> dict[str, str]:
    """Returns the version from which each of orch's long-lived processes has loaded its libraries."""
    arguments = {
        "keeper": "-m orch_runtime.keeper",
        "supervisor": "-m orch_runtime.supervisor.main",
        "network": f"-m {NETWORK_MODULE}",
        "orchd": "/opt/orch/.*/bin/orchd",
    }
    script = r"grep -m1 -oP '/opt/orch/versions/\K[^-/]+' /proc/$(pgrep -of '^[^ ]+ [^ ]+ {}( |$)')/maps"
    return {name: host.run(script.format(words), check=False).strip() for name, words in arguments.items()}


def trust_local_ca(host: Host) -> None:
    """Notifications and the client for registries trust a CA once the host does."""
    host.run(SERVE_WITH_LOCAL_CA)
    host.run("orch notify create --name hook https://localhost:4433/")
    assert "not trusted" in host.run("! orch notify test hook 2>&1")
    host.run("cp local.crt /usr/local/share/ca-certificates && update-ca-certificates && orch notify test hook")
    script = "import socket; from orch_images.registry.transport import _tls_context as context; "
    script += 'context().wrap_socket(socket.create_connection(("localhost", 4433)), server_hostname="localhost")'
    host.run(f"/opt/orch/current/bin/python -I -c '{script}'")
    host.run("orch notify rm hook && systemctl stop local-server")


def test_a_laptop_makes_a_cluster_of_two_rented_servers(tmp_path: Path, busybox: str) -> None:
    """Debian 12 has no Python, Debian 13 has Docker and ufw, and neither can reach PyPI."""
    with booted(2, tmp_path, ("bookworm", "trixie"), with_pypi=False) as hosts:
        first, second = hosts
        step("prepare the hosts")
        first.run("apt-get purge -qq -y --autoremove 'python3*' && ! command -v python3")
        first.run("cp -r .ssh ~admin && chown -R admin ~admin/.ssh")
        second.run(f"apt-get update -qq && {APT_INSTALL} docker.io docker-cli ufw")
        second.run("ufw allow 22/tcp && ufw --force enable && docker info")
        laptop = Laptop(tmp_path / "laptop", first.namespace, [host.image / "key" for host in hosts])
        laptop.install()
        init = ("cluster", "init", "--yes", f"admin@{first.address}", f"root@{second.address}")

        step("refuse hosts of one name")
        second.run("hostname node1")
        assert "no host was changed" in laptop.orch(*init, ok=False)
        assert first.run("ls -A /opt") == ""
        second.run("hostname node2")

        step("create the cluster, and deploy")
        assert "orch deploy" in laptop.orch(*init)
        shutil.copy(busybox, laptop.directory / "busybox")
        (laptop.directory / "Dockerfile").write_text(DOCKERFILE)
        (laptop.directory / ".dockerignore").write_text("*\n!busybox\n")
        (laptop.directory / "compose.yml").write_text(WEB.replace("image: box:1", "build: ."))
        laptop.orch("deploy")
        wait_for_site(first, second, with_port=False)
        first.run("! command -v python3")
        assert "already in this cluster" in laptop.orch(*init)
        assert laptop.orch("context", "ls", "--quiet").split() == ["default", "node1"]

        step("upgrade")
        before = [host.run("pgrep httpd") for host in hosts]
        laptop.install(NEXT_VERSION)
        assert f"All nodes run orch {NEXT_VERSION}" in laptop.orch("node", "upgrade")
        assert [host.run("pgrep httpd") for host in hosts] == before
        upgraded = dict.fromkeys(("supervisor", "orchd", "network"), NEXT_VERSION)
        for host in hosts:
            assert versions_in_use(host) == {"keeper": VERSION, **upgraded}
            assert len(host.run("ls -A /opt/orch/versions").split()) == 2

        step("reboot")
        for host in hosts:
            host.reboot()
        wait_for_site(first, second, with_port=False)
        assert second.run("orch-activate >/dev/null && ls -A /opt/orch/versions").startswith(NEXT_VERSION)

        step("remove")
        assert "quorum" in first.run(f"! {REMOVE} 2>&1")
        wait_for_site(first, second, with_port=False)
        assert "stay in /var/lib/orch" in second.run(REMOVE)
        assert "orch" not in second.run("ufw show added; ls /opt; docker info >/dev/null")
        assert "stay in /var/lib/orch" in first.run(f"ORCH_FORCE=yes {REMOVE}")
        assert_only_data_is_left(first)


def test_failures_and_removal_keep_what_is_there(tmp_path: Path, busybox: str) -> None:
    """A failed installation changes nothing, a newer package waits for the upgrade, and a removal keeps the data."""
    package = release() / f"orch_{VERSION}_amd64.deb"
    newer = install_command(NEXT_VERSION)
    with booted(1, tmp_path, with_pypi=False) as (host,):
        step("install with apt alone")
        host.run(f"mkdir {Path(SETTINGS).parent} && apt-get update -qq")
        host.write(SETTINGS, "[Service]\nEnvironment=ORCHD_DENY=privileged\n")
        host.run(f"cat >{package.name}", stdin=package.read_bytes())
        assert "orch cluster init" in host.run(f"umask 077 && {APT_INSTALL} ./orch_*.deb")
        assert host.run("systemctl is-enabled haproxy; systemctl is-active haproxy; true") == "disabled\ninactive\n"
        host.run("orch cluster init")
        trust_local_ca(host)
        build_box(host, Path(busybox))
        host.write("stack.yml", STACK)
        host.run("orch deploy --stack site stack.yml")
        state = "pgrep httpd; systemctl show -p MainPID orchd; readlink /opt/orch/current"
        before = host.run(state)

        step("fail")
        host.run(f"curl -fsS --create-dirs --output-dir damaged -O '{address(release())}/{{install.sh,SHA256SUMS}}'")
        host.run(f"head -c 1000000 {package.name} >damaged/{package.name}")
        assert "is damaged" in host.run("! sh damaged/install.sh damaged 2>&1")
        host.run("mount -t tmpfs tmp /var/tmp")
        host.run("fallocate -l $(($(df -B1 --output=avail /opt | tail -1) - 99000000)) full")
        assert "MiB free, but orch needs" in host.run(f"! ({newer}) 2>&1")
        host.run("rm full && umount /var/tmp")
        assert host.run("orch --version; dpkg --audit; ls -A /var/tmp | grep orch; true") == f"orch {VERSION}\n"
        assert host.run(state) == before

        step("respect a masked unit")
        host.run(f"systemctl mask orchd && {APT_INSTALL} --reinstall ./orch_*.deb && systemctl unmask orchd")
        assert host.run(state) == before

        step("install a newer package")
        assert "orch node upgrade" in host.run(newer)
        assert host.run(state) == before
        host.run("systemctl restart orchd")
        assert NEXT_VERSION not in host.run("orch node ls")
        host.run("orch node upgrade")
        assert NEXT_VERSION in host.run("orch node ls")
        assert "a newer version of orch is installed" in host.run(f"! ({install_command()}) 2>&1")

        step("remove and reinstall")
        assert "rm -rf --one-file-system /var/lib/orch" in host.run(REMOVE)
        assert_only_data_is_left(host, "orchd.service.d")
        assert f"this host has the data of {NEXT_VERSION}" in host.install()
        host.run("! systemctl is-active orchd && ! systemctl is-enabled orchd")
        host.run(f"{newer} && grep privileged {SETTINGS}")
        read = "orch exec site_web cat /data/last"
        wait_for(lambda: host.run(read, check=False) == "stopped\n", "the stack returns with its volume", LIMIT_S)

        step("remove a broken installation")
        host.run("until pgrep haproxy; do sleep 1; done", timeout_s=LIMIT_S)
        host.run("kill -KILL $(systemctl show -p MainPID --value orchd) && systemctl stop orchd")
        host.run(f"rm -r /opt/orch/versions {Path(SETTINGS).parent} && apt-get purge -y orch")
        assert_only_data_is_left(host)


def test_a_checkout_upgrades_the_previous_release(tmp_path: Path, busybox: str) -> None:
    """An old setting stops the upgrade until it is corrected. Containers keep running and answer every request."""
    with booted(1, tmp_path) as (host,):
        step(f"install {OLD_VERSION}")
        host.check_out(OLD_COMMIT)
        host.run(f"mkdir {Path(SETTINGS).parent}")
        host.write(SETTINGS, "[Service]\nExecStart=\nExecStart=/opt/orch/current/bin/orchd --metrics-address=\n")
        host.run("orch/deploy/install.sh && orch cluster init", timeout_s=1800)
        deploy(host, Path(busybox))
        before = set(host.run("pgrep -x talker").split())

        step("install the checkout")
        host.check_out()
        host.run("chmod -R o-rwx orch")
        assert "orch node upgrade" in host.run("umask 027 && orch/deploy/install.sh", timeout_s=1800)
        assert OLD_VERSION in host.run("orch node ls")

        step("correct the old flag")
        for command in ("orch node upgrade", "orch-activate"):
            assert "write --metrics-addr," in host.run(f"! {command} 2>&1")
        host.run(f"sed -i s/-address/-addr/ {SETTINGS} && systemctl daemon-reload && systemctl restart orchd")
        wait_for_nodes(host, "Ready")

        step("upgrade")
        requests = load.Load(1, [f"new:{host.address}:{PORT}"], str(host.namespace))
        try:
            host.run("orch node upgrade")
        finally:
            requests.end()
        tally = requests.tally()
        assert tally.answered
        assert not tally.failures, tally
        # A request may have left an additional process.
        assert before <= set(host.run("pgrep -x talker").split())
        upgraded = dict.fromkeys(("supervisor", "orchd", "network"), VERSION)
        assert versions_in_use(host) == {"keeper": OLD_VERSION, **upgraded}
        assert_runs_without_root(host)


@pytest.mark.parametrize("version", OLDER_COMMITS)
def test_the_offline_upgrade_of_the_guide(tmp_path: Path, busybox: str, version: str) -> None:
    """A host with the old installer, old settings and its own state directory keeps its volume and its audit log."""
    with booted(1, tmp_path) as (host,):
        step(f"install {version}")
        host.check_out(OLDER_COMMITS[version])
        host.run(f"mkdir {Path(SETTINGS).parent}")
        command = "/opt/orch/venv/bin/orchd --state-dir /srv/orch --metrics-address="
        host.write(SETTINGS, f"[Service]\nExecStart=\nExecStart={command}\n")
        host.run("orch/deploy/install.sh && orch cluster init", timeout_s=1800)
        build_box(host, Path(busybox))
        host.write("stack.yml", STACK)
        host.run("orch deploy --stack site stack.yml && orch cluster backup before.backup")
        assert "offline upgrade" in host.run(f"! ({install_command()}) 2>&1")

        step("upgrade")
        host.run("/opt/orch/uninstall.sh --force")
        assert "sudo orch-activate" in host.install()
        assert "move that directory" in host.run("! orch-activate 2>&1")
        host.run("mv /var/lib/orch/orchd.service.d /etc/systemd/system/")
        refusal = host.run("! orch-activate 2>&1")
        assert "write --metrics-addr," in refusal
        assert "write /opt/orch/current," in refusal
        host.run(f"sed -i 's/-address/-addr/; s/venv/current/' {SETTINGS} && orch-activate")
        read = "orch exec site_web cat /data/last"
        wait_for(lambda: host.run(read, check=False) == "stopped\n", "the stack returns with its volume", LIMIT_S)
        assert "deploy stack site: done" in host.run("orch events --audit --no-follow --since 2h")
        assert versions_in_use(host) == dict.fromkeys(("keeper", "supervisor", "orchd", "network"), VERSION)
        host.run("systemctl is-enabled orchd")
