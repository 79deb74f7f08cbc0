"""Images under well-known names, made of busybox and of programs on this machine."""

import json
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from support.docker.clients import CACHE
from support.images.archives import config_of, directory_entry, entry, symlink, tar

_REGISTRY = '{version: 0.1, http: {addr: ":5000"}, storage: {filesystem: {rootdirectory: /var/lib/registry}}}'


@dataclass(frozen=True)
class StandIn:
    """What an image has besides busybox."""

    command: list[str]
    #: The programs of this machine, by their name in the image.
    programs: dict[str, str] = field(default_factory=dict)
    entrypoint: list[str] | None = None


def _serving(command: str) -> list[str]:
    """Runs a server as a child, because as PID 1 it would ignore the stop signal."""
    return ["sh", "-c", f"trap 'exit 0' TERM INT QUIT; {command} & wait $!"]


STAND_INS = {
    "busybox": StandIn(["sh"]),
    "alpine": StandIn(["sh"]),
    "nginx": StandIn(_serving("httpd -f -vv -p 80 -h /usr/share/nginx/html")),
    "postgres": StandIn(_serving("nc -ll -p 5432 -e true")),
    # Debian's redis-check-rdb is the server under another name.
    "redis": StandIn(
        ["redis-server", "--dir", "/data", "--protected-mode", "no"],
        {"redis-server": "redis-check-rdb", "redis-cli": "redis-cli"},
    ),
    "registry": StandIn(["serve", "/etc/default.yml"], {"registry": "docker-registry"}, entrypoint=["registry"]),
    "traefik": StandIn([], {"traefik": f"{CACHE}/traefik-3/bin/traefik"}, entrypoint=["traefik"]),
    "oauth2-proxy": StandIn(
        [], {"oauth2-proxy": f"{CACHE}/oauth2-proxy/bin/oauth2-proxy"}, entrypoint=["oauth2-proxy"]
    ),
    "prom/prometheus": StandIn([], {"prometheus": "prometheus"}, entrypoint=["prometheus"]),
}
#: An image with an entry point is large, and its name is common in prose. It counts only with a tag.
_NAME = re.compile(rf"(?<![\w/-])({'|'.join(STAND_INS)})(?::(v?\d[\w.-]*\w|\d|alpine|stable))?")


def archive_for(text: str, busybox: Path) -> bytes:
    """Returns an archive for `orch image load` with the stand-ins that a text names, and busybox."""
    found = _NAME.findall(f"busybox {text}")
    images = {(name, tag or "latest") for name, tag in found if tag or not STAND_INS[name].entrypoint}
    files = {f"{name}.tar": program_layer(STAND_INS[name].programs) for name in {name for name, _ in images}}
    files["base.tar"] = base_layer(busybox)
    manifest = []
    for name, tag in images:
        stand_in = STAND_INS[name]
        layers = ["base.tar", *([f"{name}.tar"] if stand_in.programs else [])]
        files[f"{name}-{tag}.json"] = config_of(
            [files[layer] for layer in layers],
            Env=["PATH=/bin"],
            Labels={"name": name, "version": tag},
            Entrypoint=stand_in.entrypoint,
            Cmd=stand_in.command,
        )
        manifest.append({"Config": f"{name}-{tag}.json", "RepoTags": [f"{name}:{tag}"], "Layers": layers})
    files["manifest.json"] = json.dumps(manifest).encode()
    return tar(*(entry(name, content) for name, content in files.items()))


def base_layer(busybox: Path) -> bytes:
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    return tar(
        *map(directory_entry, ("bin", "data", "etc", "usr", "usr/share", "usr/share/nginx", "usr/share/nginx/html")),
        directory_entry("tmp", mode=0o1777),
        entry("bin/busybox", busybox.read_bytes(), mode=0o755),
        *(symlink(f"bin/{applet}", "busybox") for applet in applets if applet != "busybox"),
        entry("etc/passwd", b"root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"),
        entry("etc/default.yml", _REGISTRY.encode()),
        entry("usr/share/nginx/html/index.html", b"<h1>Welcome to nginx!</h1>\n"),
    )


def program_layer(programs: dict[str, str], *plugins: Path) -> bytes:
    """Returns a layer with programs, their libraries, and those of the plugins that they load."""
    sources = {}
    for name, program in programs.items():
        path = shutil.which(program)
        if path is None:
            pytest.skip(f"{program} is missing: tests/long.sh installs it")
        # ldd omits the loader of a program that needs no libraries, so /bin/true adds it.
        listing = subprocess.run(
            ["ldd", path, *plugins, "/bin/true"], capture_output=True, text=True, check=False
        ).stdout
        sources |= {f"bin/{name}": path} | {found[1:]: found for found in re.findall(r"(/\S+) \(0x", listing)}
    return tar(*(entry(name, Path(source).read_bytes(), mode=0o755) for name, source in sources.items()))
