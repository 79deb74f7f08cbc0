"""Virtual Debian hosts that boot with systemd and cgroup v2, on a network that has no route to the outside.

The kernel is User Mode Linux (``build-kernel.sh``), so no KVM is needed. The disk comes from ``make-disk.sh``. Both are
built at first use and cached. The hosts install packages through ``package_proxy.py``, and orch from ``releases.py``.

The release `ARM64` is the exception: QEMU emulates that host, with the disk and the kernel from ``make-arm64-disk.sh``.
"""

import contextlib
import hashlib
import os
import platform
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from pip._internal.models.index import PyPI

from support.cluster.playground_driver import wait_for
from support.guest import machine, releases
from support.guest.package_proxy import PackageProxy
from support.paths import ROOT
from support.process_state import in_network_namespace

#: In place of a release: Debian 13 for arm64, with Debian's own kernel.
ARM64 = "arm64"

_HERE = Path(__file__).resolve().parent
#: The address of the switch, where a test can listen.
GATEWAY = releases.SERVER
_SUBNET = GATEWAY.rpartition(".")[0]
_PROXY_PORT = 3128
_BOOT_TIMEOUT_S = 300
_EMULATION_SLOWDOWN = 10
_PANIC = "Kernel panic"
_CONSOLE_LINES = 30
_CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")


def base_image(release: str) -> Path:
    """Returns the directory with the disk of a Debian release, and builds it if necessary."""
    script = _HERE / ("make-arm64-disk.sh" if release == ARM64 else "make-disk.sh")
    directory = machine.CACHE / f"{release}-{hashlib.sha256(script.read_bytes()).hexdigest()[:12]}"
    if not directory.exists():
        arguments = [] if release == ARM64 else [release]
        subprocess.run([script, *arguments, directory], check=True)
    return directory


@dataclass
class Host:
    """One virtual host. Its disk survives reboots and power cuts."""

    number: int
    #: The network namespace of the switch. Clients reach the host from there.
    namespace: Path
    #: The result of `base_image`.
    image: Path
    #: Holds the disk and the console log.
    directory: Path
    _kernel: subprocess.Popen[bytes] | None = None
    #: The position in `console` at which the host was last switched on.
    _console_start: int = 0

    @property
    def name(self) -> str:
        return f"node{self.number}"

    @property
    def address(self) -> str:
        return f"{_SUBNET}.{10 + self.number}"

    @property
    def is_emulated(self) -> bool:
        return self.image.name.startswith(ARM64)

    @property
    def slowdown(self) -> int:
        """The factor by which time limits grow on this host."""
        return _EMULATION_SLOWDOWN if self.is_emulated else 1

    @property
    def disk(self) -> Path:
        """The file that receives the host's writes."""
        return self.directory / f"{self.name}.disk"

    @property
    def console(self) -> Path:
        """The file that receives the console's output of all boots."""
        return self.directory / f"{self.name}.console"

    def power_on(self) -> None:
        """Starts the kernel and returns at once; see `wait_for_boot`."""
        if self.is_emulated and not self.disk.exists():
            subprocess.run(["cp", "--sparse=always", self.image / "disk.img", self.disk], check=True)
        options = [
            "net.ifnames=0",
            f"ip={self.address}::{GATEWAY}:255.255.255.0:{self.name}:eth0:off",
            f"systemd.hostname={self.name}",
        ]
        command = self._qemu_command(options) if self.is_emulated else self._user_mode_linux_command(options)
        with self.console.open("ab") as console:
            self._console_start = console.tell()
            self._kernel = subprocess.Popen(
                ["nsenter", f"--net={self.namespace}", *command],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env=os.environ | {"TMPDIR": "/dev/shm"},
                process_group=0,
            )

    def power_off(self) -> None:
        """Cuts the power: data in the host's page cache is lost."""
        if self._kernel is not None:
            with contextlib.suppress(ProcessLookupError):  # after a panic
                os.killpg(self._kernel.pid, signal.SIGKILL)
            self._kernel.wait()
            self._kernel = None

    def wait_for_boot(self, previous_boot_id: str = "") -> None:
        """Waits until the host answers over SSH with a new boot ID."""
        label = f"{self.name} boots (see {self.console})"
        wait_for(lambda: self._boot_id() not in {"", previous_boot_id}, label, _BOOT_TIMEOUT_S * self.slowdown)

    def reboot(self) -> None:
        """Reboots through systemd and waits until the host is back."""
        previous = self._boot_id()
        self.run("systemctl reboot", check=False)
        self.wait_for_boot(previous)

    def run(self, command: str, *, stdin: bytes = b"", check: bool = True, timeout_s: float = 900) -> str:
        """Runs a shell command as root in root's home, and returns its standard output.

        Raises:
            AssertionError: `check` is set and the command failed, or the host's kernel has panicked.
        """
        self._check_kernel()
        result = subprocess.run(
            [
                "nsenter", f"--net={self.namespace}", "ssh", "-F", "none", "-i", self.image / "key",
                "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oLogLevel=ERROR", "-oBatchMode=yes",
                f"-oConnectTimeout={30 * self.slowdown}", f"-oServerAliveCountMax={24 * self.slowdown}",
                "-oServerAliveInterval=5", f"root@{self.address}", command,
            ],
            input=stdin,
            capture_output=True,
            timeout=timeout_s * self.slowdown,
            check=False,
        )  # fmt: skip
        self._check_kernel()
        output, errors = (stream.decode(errors="replace") for stream in (result.stdout, result.stderr))
        assert not check or result.returncode == 0, f"{self.name}: {command} failed:\n{output[-4000:]}{errors[-4000:]}"
        return output

    def write(self, path: str, text: str) -> None:
        """Creates or replaces a file."""
        self.run(f"cat >{shlex.quote(path)}", stdin=text.encode())

    def check_out(self, commit: str = "HEAD") -> None:
        """Replaces /root/orch with a commit of this repository."""
        archive = subprocess.check_output(["git", "archive", "--prefix=orch/", commit], cwd=ROOT)
        self.run("rm -rf orch && tar x", stdin=archive)
        # Building a package downloads its interpreter.
        settings = f"https_proxy=http://{GATEWAY}:{_PROXY_PORT}\nSSL_CERT_FILE=/etc/pip-ca.crt\n"
        self.write("/etc/environment", settings)

    def install(self) -> str:
        """Installs the release of the working tree with the documented line, and returns the output."""
        return self.run(releases.install_command())

    def _check_kernel(self) -> None:
        """Fails with the console's last lines if the kernel has panicked since the host was switched on."""
        if self._kernel is None:
            return
        output = self.console.read_bytes()[self._console_start :].decode(errors="replace")
        if _PANIC in output:
            # The cause precedes the panic, and a long backtrace follows it.
            before, _, after = output.partition(_PANIC)
            lines = [*before.splitlines()[-_CONSOLE_LINES:], *(_PANIC + after).splitlines()[:_CONSOLE_LINES]]
            raise AssertionError("\n".join([f"the kernel of {self.name} panicked (see {self.console}):", *lines]))

    def _boot_id(self) -> str:
        return self.run("cat /proc/sys/kernel/random/boot_id", check=False)

    def _mac_address(self) -> str:
        return f"02:00:00:00:25:{self.number:02x}"

    def _user_mode_linux_command(self, kernel_options: list[str]) -> list[str]:
        # Each system call switches between two processes of this machine, which is cheaper on one CPU.
        cpus = sorted(os.sched_getaffinity(0))
        return [
            "taskset", "--cpu-list", str(cpus[self.number % len(cpus)]),
            str(machine.kernel()), "mem=1500M", f"uml_dir={self.directory}",
            f"ubd0={self.disk},{self.image}/disk.img", "root=/dev/ubda", "rw",
            f"eth0=tuntap,tap{self.number},{self._mac_address()}", "con=null", "con0=null,fd:1", *kernel_options,
        ]  # fmt: skip

    def _qemu_command(self, kernel_options: list[str]) -> list[str]:
        # With -icount, the host's clock counts instructions, so slow emulation does not trip orch's own deadlines.
        return [
            "qemu-system-aarch64", "-machine", "virt,gic-version=3", "-cpu", "neoverse-n1", "-m", "1024",
            "-accel", "tcg", "-icount", "shift=0,sleep=on", "-display", "none", "-monitor", "none", "-serial", "stdio",
            "-kernel", f"{self.image}/kernel", "-initrd", f"{self.image}/initrd",
            "-append", " ".join(["console=ttyAMA0", "quiet", *kernel_options]),
            "-drive", f"file={self.disk},format=raw,if=virtio,cache=unsafe", "-device", "virtio-rng-pci",
            "-netdev", f"tap,id=eth0,ifname=tap{self.number},script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=eth0,mac={self._mac_address()},romfile=",
        ]  # fmt: skip


@contextlib.contextmanager
def booted(
    count: int,
    directory: Path,
    release: str | tuple[str, ...] = "bookworm",
    prepare: Callable[[Host], object] | None = None,
    *,
    with_pypi: bool = True,
) -> Iterator[list[Host]]:
    """Boots fresh hosts on one switch, and removes them afterwards. Their console logs stay in `directory`.

    `release` may name one for each host. Without `with_pypi`, the hosts reach neither PyPI nor conda-forge.
    `prepare` runs on the first host only. All hosts then boot from copies of its disk, which saves installations.
    """
    if release != ARM64:
        if platform.machine() != "x86_64":
            pytest.skip("User Mode Linux runs only on x86_64")
        subprocess.run([_HERE / "build-kernel.sh"], check=True)
    images = [base_image(each) for each in ([release] * count if isinstance(release, str) else release)]
    with switch(count) as namespace, contextlib.ExitStack() as cleanup:
        cleanup.enter_context(_serving(namespace, lambda: _package_proxy(images[0], with_pypi=with_pypi)))
        cleanup.enter_context(_serving(namespace, _release_server))
        hosts = [Host(number, namespace, image, directory) for number, image in enumerate(images, 1)]
        for host in hosts:
            cleanup.callback(host.disk.unlink, missing_ok=True)
            cleanup.callback(host.power_off)
        if prepare is not None:
            _clone_prepared(hosts[0], hosts[1:], prepare)
        for host in hosts:
            host.power_on()
        for host in hosts:
            host.wait_for_boot()
            _configure(host)
        yield hosts


def _clone_prepared(template: Host, clones: list[Host], prepare: Callable[[Host], object]) -> None:
    template.power_on()
    template.wait_for_boot()
    _configure(template)
    prepare(template)
    template.run(": >/etc/machine-id && rm -f /etc/hostname /var/lib/dbus/machine-id && sync")
    template.power_off()
    for clone in clones:
        subprocess.run(["cp", "--sparse=always", template.disk, clone.disk], check=True)


@contextlib.contextmanager
def switch(ports: int) -> Iterator[Path]:
    """Yields the network namespace of a new switch with that many ports."""
    name = f"orch-hosts-{os.getpid()}"
    commands = ["link set lo up", "link add switch up type bridge", f"address add {GATEWAY}/24 dev switch"]
    for number in range(1, ports + 1):
        commands += [f"tuntap add tap{number} mode tap", f"link set tap{number} master switch up"]
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        subprocess.run(["ip", "-n", name, "-batch", "-"], input="\n".join(commands), text=True, check=True)
        yield Path("/run/netns", name)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


@contextlib.contextmanager
def _serving(namespace: Path, create: Callable[[], ThreadingHTTPServer]) -> Iterator[None]:
    with in_network_namespace(namespace, create) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def _package_proxy(image: Path, *, with_pypi: bool) -> PackageProxy:
    sources = (image / "sources.list").read_text()
    if with_pypi:
        sources += f"//{PyPI.netloc}/ //{PyPI.file_storage_domain}/ {(ROOT / 'deploy/package/python.lock').read_text()}"
    return PackageProxy((GATEWAY, _PROXY_PORT), set(re.findall(r"//([^/]+)", sources)))


def _release_server() -> ThreadingHTTPServer:
    return ThreadingHTTPServer((GATEWAY, releases.PORT), partial(SimpleHTTPRequestHandler, directory=releases.RELEASES))


def _configure(host: Host) -> None:
    """Writes the host name as Debian's installer does, points apt and pip at the proxy, and turns ACME off."""
    proxy = f"http://{GATEWAY}:{_PROXY_PORT}"
    host.write("/etc/apt/apt.conf.d/90proxy", f'Acquire::http {{ Proxy "{proxy}"; Pipeline-Depth 0; }};\n')
    host.write("/etc/pip-ca.crt", _CA_BUNDLE.read_text())
    host.write("/etc/pip.conf", f"[global]\ncert = /etc/pip-ca.crt\nproxy = {proxy}\n")
    host.run("mkdir -p /etc/systemd/system.conf.d")
    host.write("/etc/systemd/system.conf.d/acme.conf", "[Manager]\nDefaultEnvironment=ORCH_ACME_DIRECTORY=off\n")
    host.run("systemctl set-environment ORCH_ACME_DIRECTORY=off")  # until the next boot
    # These hosts boot without an initramfs, and rebuilding it after a package installation takes minutes.
    host.run("sed -i s/=yes/=no/ /etc/initramfs-tools/update-initramfs.conf", check=False)
    host.run(f"echo {host.name} >/etc/hostname && echo 127.0.1.1 {host.name} >>/etc/hosts && sync")
