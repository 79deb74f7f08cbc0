"""From three bare hosts to a cluster with `orch node add`, and to the next version with `orch node upgrade`."""

import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.cluster import load
from support.cluster.old_release import NEXT_VERSION
from support.cluster.playground_driver import wait_for
from support.guest.hosts import Host, booted
from support.guest.loaded_site import PORT, deploy
from support.guest.releases import install_command

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]

LIMIT_S = 1800
NOBODY = "172.31.25.99"
PASSWORD = "correct horse"
#: Runs a command on a terminal, and answers the questions of ssh and sudo. The first password is wrong.
TYPIST = f"""\
import os, pty, sys
pid, terminal = pty.fork()
if not pid:
    os.execvp(sys.argv[1], sys.argv[1:])
passwords, seen = ["wrong"], ""
try:
    while text := os.read(terminal, 4096).decode():
        print(text, end="", flush=True)
        seen += text
        if "(yes/no" in seen or "Password for sudo" in seen:
            answer = "yes" if "(yes/no" in seen else passwords.pop() if passwords else {PASSWORD!r}
            os.write(terminal, answer.encode() + b"\\n")
            seen = ""
except OSError:
    pass
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_three_hosts_become_a_cluster_and_are_upgraded(tmp_path: Path, busybox: str) -> None:
    """Each step is a promise of docs/guides/nodes.md."""
    with booted(3, tmp_path, with_pypi=False) as hosts:
        prepare_logins(*hosts)
        assert "orch node add" in hosts[0].install()
        hosts[0].run("orch cluster init")
        wait_for(lambda: "Ready" in hosts[0].run("orch node ls", check=False), "the first node", LIMIT_S)
        for step in (refuse_unsuitable_hosts, add_after_an_interruption, repeat_the_addition):
            print(time.strftime("%T"), step.__name__, flush=True)
            step(*hosts)
        deploy(hosts[0], Path(busybox))
        for step in (refuse_unsafe_upgrades, upgrade):
            print(time.strftime("%T"), step.__name__, flush=True)
            step(*hosts)


def prepare_logins(first: Host, second: Host, third: Host) -> None:
    """The key is only in the agent of admin. The third host has a noisy csh, and a sudo that needs a password."""
    first.run("install -m 600 -o admin /dev/stdin /tmp/key", stdin=(first.image / "key").read_bytes())
    first.run(
        "runuser -u admin -- sh -c 'ssh-agent -a ~/agent && SSH_AUTH_SOCK=~/agent ssh-add /tmp/key' && rm /tmp/key"
    )
    first.write("/usr/local/bin/typist.py", TYPIST)
    third.run("apt-get update -qq && apt-get install -qq tcsh && chsh -s /bin/tcsh admin")
    third.write("/home/admin/.cshrc", "printf '\\033]0;title\\007hostname=node1\\nwelcome'\n")
    third.run(f"cp -r .ssh ~admin && chown -R admin ~admin/.ssh && echo admin:{PASSWORD!r} | chpasswd")
    third.write("/etc/sudoers.d/admin", "admin ALL=(ALL) ALL\n")
    second.run("test ! -e /opt/orch")


def sudo_orch(host: Host, words: str, *, ok: bool = True, has_terminal: bool = True) -> str:
    """Runs `sudo orch` as admin."""
    prefix = "python3 /usr/local/bin/typist.py" if has_terminal else ""
    command = f"SSH_AUTH_SOCK=~/agent {prefix} sudo orch {words} 2>&1; echo status=$?"
    output = host.run(f"runuser -u admin -- sh -c {shlex.quote(command)}", timeout_s=2 * LIMIT_S)
    print(output, flush=True)
    assert output.endswith("status=0\n") == ok
    assert "\x1b" not in output
    assert PASSWORD not in output
    return output


def refuse_unsuitable_hosts(first: Host, second: Host, third: Host) -> None:
    """Each failure names the host and the cause, and nothing on the host changes."""
    both = f"root@{second.address} admin@{third.address}"
    assert sudo_orch(first, f"node add {both}", ok=False, has_terminal=False).count("Host key verification failed") == 2
    second.run("hostname node1 && mount -t tmpfs -o size=10M small /opt")
    third.run(f"ip rule add to {first.address} dport 2378 prohibit")
    output = sudo_orch(first, f"node add {NOBODY} {both}", ok=False)
    assert re.search(f"cannot log in to {NOBODY}: .*No route to host", output)
    assert re.search(f"cannot add root@{second.address}: /opt has only .*host name node1 belongs to", output)
    assert f"cannot add admin@{third.address}: it cannot connect to a manager" in output
    assert "sudo needs a password" in sudo_orch(first, f"node add admin@{third.address}", ok=False, has_terminal=False)
    second.run("hostname node2 && umount /opt")
    third.run(f"ip rule del to {first.address} dport 2378 prohibit")
    assert second.run("ls -A /opt") == third.run("ls -A /opt") == ""


def add_after_an_interruption(first: Host, second: Host, third: Host) -> None:
    """A run that loses its connection can be repeated at once. A failed host does not stop the others."""
    with ThreadPoolExecutor() as pool:
        interrupted = pool.submit(sudo_orch, first, f"node add root@{second.address}", ok=False)
        wait_for(lambda: second.run("pgrep -f 'orch-install/install[.]sh'", check=False), "the installer", LIMIT_S)
        first.run("pkill -x -u admin ssh")
        assert "the connection was lost" in interrupted.result()
    output = sudo_orch(first, f"node add root@{second.address} {NOBODY} admin@{third.address}", ok=False)
    assert f"1 of 3 hosts failed: {NOBODY}" in output
    assert len(re.findall(r"node\d +Ready", first.run("orch node ls"))) == 3
    token = first.run("orch cluster token --quiet worker").strip()
    assert token not in output
    for host in (second, third):
        assert host.run("ls -A /opt").split() == ["orch"]
        assert token not in host.run("journalctl --output=export --all")
        places = "/etc /home /root /run /tmp /var/log /var/tmp /var/lib/orch"
        assert not host.run(f"grep -rlsFf - -D skip {places}", stdin=token.encode(), check=False)


def repeat_the_addition(first: Host, second: Host, third: Host) -> None:
    """A repetition installs and restarts nothing."""
    before = [host.run("systemctl show -p MainPID orchd") for host in (second, third)]
    output = sudo_orch(first, f"node add root@{second.address} admin@{third.address}")
    assert output.count("already in this cluster") == 2
    assert [host.run("systemctl show -p MainPID orchd") for host in (second, third)] == before


def refuse_unsafe_upgrades(first: Host, second: Host, third: Host) -> None:
    """It needs a spare manager, all nodes, and the right host for each. The cluster is locked from here on."""
    first.run("orch node promote node2 && orch node update --label-rm orch.ssh node3")
    wait_for(lambda: re.search("Ready +Active +Reachable", first.run("orch node ls")), "a second manager", LIMIT_S)
    first.run("orch cluster update --autolock")
    assert "orch node upgrade" in first.run(install_command(NEXT_VERSION))
    assert "cannot add nodes" in sudo_orch(first, f"node add {NOBODY}", ok=False)
    assert "no quorum" in sudo_orch(first, "node upgrade", ok=False)
    assert "no ssh destination is known for node3" in sudo_orch(first, "node upgrade --force", ok=False)
    wrong = f"node upgrade --force --ssh node3=root@{second.address}"
    assert "no node was upgraded" in sudo_orch(first, wrong, ok=False)
    output = sudo_orch(first, f"node upgrade --force --dry-run --ssh node3=admin@{third.address}")
    assert re.findall(r"(node\d) \(", output) == ["node1", "node2", "node3"]
    assert NEXT_VERSION not in first.run("orch node ls")


def upgrade(first: Host, second: Host, third: Host) -> None:
    """Containers keep their processes, and every request is answered. A repetition has nothing to do."""
    hosts = first, second, third
    before = [host.run("pgrep -x talker") for host in hosts]
    requests = load.Load(len(hosts), [f"new:{host.address}:{PORT}" for host in hosts], str(first.namespace))
    try:
        output = sudo_orch(first, f"node upgrade --force --ssh node3=admin@{third.address}")
    finally:
        requests.end()
    steps = re.findall(r": (installing|node\d is ready)", output)
    assert steps == [step for host in hosts for step in ("installing", f"{host.name} is ready")]
    assert first.run("orch node ls").count(NEXT_VERSION) == 3
    assert [host.run("pgrep -x talker") for host in hosts] == before
    tally = requests.tally()
    assert tally.answered
    assert not tally.failures, tally
    assert sudo_orch(first, "node upgrade").split() == f"All nodes run orch {NEXT_VERSION}. status=0".split()
