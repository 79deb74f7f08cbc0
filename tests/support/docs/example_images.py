"""Writes an archive for `orch image load` with stand-ins for the images that an example names.

Each has the real program, which tests/scripts/install-example-programs.sh packs. It follows its namesake in the user,
paths, volumes and stop signal, and its script in entrypoints/ reads the variables that the examples set.
"""

import json
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from support.docker.clients import CACHE
from support.images.archives import config_of, directory_entry, entry, tar

_ENTRYPOINTS = Path(__file__).with_name("entrypoints")
_PATH = f"PATH=/usr/local/bin:/usr/sbin:/usr/bin:{CACHE}/postgres-17/bin"
_USERS = {"root": 0, "www-data": 33, "nginx": 101, "grafana": 472, "git": 1000, "nobody": 65534}
_USERS |= {"mysql": 999, "postgres": 999}
_NGINX = """
user nginx;
pid /tmp/nginx.pid;
events {}
http { access_log off; types { text/html html; } server { listen 80; root /usr/share/nginx/html; } }
"""


@dataclass(frozen=True)
class Image:
    #: The name of the root file system in the cache.
    programs: str
    #: The settings in the image's configuration.
    config: dict[str, Any]
    #: The script in entrypoints/ that is the command.
    script: str = ""
    #: Empty directories, with their owners.
    directories: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)

    @property
    def root(self) -> Path:
        return CACHE / "examples" / f"{self.programs}.tar"


IMAGES = {
    "wordpress": Image(
        "wordpress",
        {"WorkingDir": "/var/www/html", "Volumes": {"/var/www/html": {}}, "StopSignal": "SIGWINCH"},
        "wordpress.sh",
        {"var/www/html": "www-data"},
    ),
    "mariadb": Image(
        "mariadb",
        {"Volumes": {"/var/lib/mysql": {}}},
        "mariadb.sh",
        files={"usr/local/bin/healthcheck.sh": "#!/bin/sh\nexec mariadb --execute 'SHOW ENGINE INNODB STATUS'\n"},
    ),
    "postgres": Image(
        "postgres",
        {
            "Env": ["PGDATA=/var/lib/postgresql/data"],
            "Volumes": {"/var/lib/postgresql/data": {}},
            "StopSignal": "SIGINT",
        },
        "postgres.sh",
    ),
    "gitea/gitea": Image(
        "gitea",
        {
            "User": "1000:1000",
            "Env": ["GITEA_WORK_DIR=/var/lib/gitea", "GITEA_CUSTOM=/var/lib/gitea/custom", "HOME=/var/lib/gitea/git"],
            "WorkingDir": "/var/lib/gitea",
            "Volumes": {"/var/lib/gitea": {}, "/etc/gitea": {}},
        },
        "gitea.sh",
        {"var/lib/gitea": "git", "etc/gitea": "git"},
        {"usr/local/bin/gitea": '#!/bin/sh\nexec /app/gitea/gitea --config /etc/gitea/app.ini "$@"\n'},
    ),
    "python": Image("python", {"Env": ["PIP_DISABLE_PIP_VERSION_CHECK=1", "PIP_NO_INDEX=1"], "Cmd": ["python3"]}),
    "nginx": Image(
        "nginx",
        {"Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT"},
        files={"etc/nginx/nginx.conf": _NGINX},
    ),
    "prom/prometheus": Image(
        "prometheus",
        {"User": "nobody", "Entrypoint": ["prometheus"], "WorkingDir": "/prometheus", "Volumes": {"/prometheus": {}}},
        directories={"prometheus": "nobody"},
    ),
    # Only busybox is used here.
    "grafana/grafana": Image("nginx", {"User": "472"}, "grafana.sh", {"var/lib/grafana": "grafana"}),
}


def images_of(example: Path) -> dict[str, Image]:
    """Returns the stand-ins by the names in an example's files. Skips the test if their programs are missing."""
    text = "".join(path.read_text() for path in (example / "stack.yml", *example.glob("Dockerfile")))
    images = {name: IMAGES[name.partition(":")[0]] for name in re.findall(r"(?:image:|FROM) (\S+)", text)}
    for image in images.values():
        if not image.root.exists():
            pytest.skip(f"{image.root} is missing: tests/long.sh installs it")
    return images


def _settings_layer(image: Image) -> bytes:
    files = image.files | {
        "etc/passwd": "".join(f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in _USERS.items()),
        "etc/group": "".join(f"{name}:x:{uid}:\n" for name, uid in _USERS.items()),
    }
    if image.script:
        files["start"] = (_ENTRYPOINTS / image.script).read_text()
    return tar(
        directory_entry("tmp", mode=0o1777),
        *(directory_entry(path, uid=_USERS[user], gid=_USERS[user]) for path, user in image.directories.items()),
        *(entry(path, text.encode(), mode=0o755) for path, text in files.items()),
    )


def archive(example: Path) -> bytes:
    files, manifest = {}, []
    for number, (name, image) in enumerate(images_of(example).items()):
        layers = {f"{number}-programs.tar": image.root.read_bytes(), f"{number}-settings.tar": _settings_layer(image)}
        config = image.config | {"Env": [_PATH, *image.config.get("Env", [])]}
        if image.script:
            config["Cmd"] = ["/start"]
        files |= layers | {f"{number}.json": config_of(layers.values(), **config)}
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": list(layers)})
    files["manifest.json"] = json.dumps(manifest).encode()
    return tar(*(entry(name, content) for name, content in files.items()))


if __name__ == "__main__":
    sys.stdout.buffer.write(archive(Path(sys.argv[1])))
