"""Images under well-known names that consist of busybox and a script."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from unit.images.archives import config_of, directory_entry, entry, symlink, tar

#: Runs a server as a child, because PID 1 would ignore the stop signal.
_SERVE = "trap 'exit 0' TERM INT QUIT; {} & wait $!"
_SHELL = {"Cmd": ["sh"]}
#: The configuration of each image.
CONFIGS: dict[str, dict[str, Any]] = {
    "busybox": _SHELL,
    "alpine": _SHELL,
    "nginx": {"Cmd": ["sh", "-c", _SERVE.format("httpd -f -vv -p 80 -h /usr/share/nginx/html")]},
    "redis": {"Cmd": ["sh", "-c", _SERVE.format("nc -ll -p 6379 -e echo +PONG")]},
    "postgres": {"Cmd": ["sh", "-c", _SERVE.format("nc -ll -p 5432 -e true")]},
}
_NAME = re.compile(rf"(?<![\w/-])({'|'.join(CONFIGS)})(?::(\d[\w.-]*\w|\d|alpine|stable))?")


def archive_for(text: str, busybox: Path) -> bytes:
    """Returns an archive for `orch image load` with the stand-ins that a text names, and busybox."""
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    layer = tar(
        *map(directory_entry, ("bin", "etc", "usr", "usr/share", "usr/share/nginx", "usr/share/nginx/html")),
        directory_entry("tmp", mode=0o1777),
        entry("bin/busybox", busybox.read_bytes(), mode=0o755),
        *(symlink(f"bin/{applet}", "busybox") for applet in applets if applet != "busybox"),
        entry("etc/passwd", b"root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"),
        entry("usr/share/nginx/html/index.html", b"<h1>Welcome to nginx!</h1>\n"),
    )
    files, manifest = {"layer.tar": layer}, []
    for name, tag in {(name, tag or "latest") for name, tag in _NAME.findall(f"busybox {text}")}:
        environment = ["PATH=/bin", f"{name.upper()}_VERSION={tag}"]
        files[f"{name}-{tag}.json"] = config_of([layer], Env=environment, **CONFIGS[name])
        manifest.append({"Config": f"{name}-{tag}.json", "RepoTags": [f"{name}:{tag}"], "Layers": ["layer.tar"]})
    files["manifest.json"] = json.dumps(manifest).encode()
    return tar(*(entry(name, content) for name, content in files.items()))
