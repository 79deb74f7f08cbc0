"""Deploys Compose files as an administrator on a one-node playground, and reports those that the policy refuses.

Usage: tests/isolated.sh python tests/bench/oracles/admin_deploys.py DIRECTORY [NAME...]

Each folder in DIRECTORY holds one application with a compose.yml. Images and commands are replaced by a stand-in that
sleeps; everything else stays. What Compose also expects to exist is created first: external networks, and bind sources
in the long syntax. The cluster has default settings. Variables come from the environment.

The files may mount or create any path, so the script runs on a throw-away overlay of the root file system. It needs
root and a static /bin/busybox. The exit status is 1 if the policy refused a file.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path

import yaml

ORCH = str(Path(sys.executable).with_name("orch"))
TIMEOUT_S = 180
_REFUSAL = re.compile(r"policy|not allowed|--allow|no node allows")
_REPLACED = ("build", "command", "entrypoint", "healthcheck", "platform", "pull_policy", "working_dir")
_DOCKERFILE = 'FROM scratch\nCOPY busybox /stand-in/sleep\nENTRYPOINT ["/stand-in/sleep", "100000"]\nSTOPSIGNAL KILL\n'
_OVERLAY = """
mount -t tmpfs scratch "$0"; mkdir "$0/upper" "$0/work" "$0/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$0/upper,workdir=$0/work" "$0/root"
for path in proc sys dev run; do mount --rbind "/$path" "$0/root/$path"; done
for path in tmp var/tmp var/lib; do mount -t tmpfs scratch "$0/root/$path"; done
cp -r "$1" "$0/root/tmp/apps"; shift
cd "$0/root"; mkdir .old; pivot_root . .old; umount --lazy /.old; mount --make-rshared /
exec "$@"
"""


class Loader(yaml.SafeLoader):
    """Reads 2222:22 as text, as Compose does, instead of as a number in base 60."""


Loader.add_constructor(
    "tag:yaml.org,2002:int", lambda loader, node: node.value if ":" in node.value else loader.construct_yaml_int(node)
)


def orch(*arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs the command line without a terminal."""
    command = [ORCH, *arguments]
    return subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S, check=check
    )


def with_stand_ins(path: Path) -> list[str]:
    """Rewrites a file to use the stand-in image. Returns the names of its external networks."""
    document = yaml.load(path.read_text(), Loader)
    for service in document["services"].values():
        for key in _REPLACED:
            service.pop(key, None)
        service["image"] = "stand-in:1"
        for mount in service.get("volumes") or ():
            if isinstance(mount, dict) and mount.get("type") == "bind" and not mount["source"].endswith(".sock"):
                with suppress(FileExistsError):
                    (path.parent / os.path.expandvars(mount["source"])).mkdir(parents=True)
        if isinstance(service.get("depends_on"), dict):
            service["depends_on"] = list(service["depends_on"])  # the stand-in has no health check and never exits
    path.write_text(yaml.safe_dump(document))
    networks = document.get("networks") or {}
    return [network.get("name", name) for name, network in networks.items() if network and network.get("external")]


def deploy(folder: Path) -> tuple[str, bool, str]:
    """Deploys and removes one application. Returns the result, whether it needed --grant, and the details."""
    file, name = folder / "compose.yml", re.sub(r"[^a-z0-9]", "", folder.name.lower())
    for network in with_stand_ins(file):
        orch("network", "create", network, check=False)
    command = ("deploy", "--stack", name, "--monitor", "200ms", "--timeout", "30s", str(file))
    result = orch(*command, check=False)
    if needs_grant := "add --grant" in result.stderr:
        result = orch(*command, "--grant", check=False)
    granted = " ".join(re.findall(r"^  \S+: (.*)", result.stdout.partition("Granted:")[2], re.MULTILINE))
    orch("stack", "rm", name, check=False)
    if result.returncode == 0:
        return "converged", needs_grant, granted
    error = " ".join(result.stderr.rpartition("orch: ")[2].split())
    return "refused by the policy" if _REFUSAL.search(error) else "failed otherwise", needs_grant, error


def deploy_all(names: list[str]) -> int:
    """Runs the playground. Only call it on the overlay."""
    Path("/home/admin").mkdir(exist_ok=True)
    apps = Path(shutil.move("/tmp/apps", "/home/admin/apps"))
    totals: Counter[str] = Counter()
    orch("playground", "up")
    try:
        os.environ.update(re.findall(r"export (\w+)='?([^'\n]*)", orch("playground", "env").stdout))
        with tempfile.TemporaryDirectory() as context:
            shutil.copy("/bin/busybox", context)
            Path(context, "Dockerfile").write_text(_DOCKERFILE)
            orch("image", "build", "-t", "stand-in:1", context)
        for name in names or sorted(folder.name for folder in apps.iterdir()):
            result, needs_grant, details = deploy(apps / name)
            totals.update([result, *["needed --grant"] * needs_grant])
            print(f"{name}: {result}{' with --grant' * needs_grant}: {details}", flush=True)
    finally:
        orch("playground", "down", check=False)
    print(", ".join(f"{count} {result}" for result, count in sorted(totals.items())))
    return 1 if totals["refused by the policy"] else 0


def main() -> int:
    """Starts the script again on the overlay."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("names", nargs="*", help="only these folders")
    parser.add_argument("--on-overlay", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.on_overlay:
        return deploy_all(arguments.names)
    again = [sys.executable, str(Path(__file__).resolve()), "--on-overlay", ".", *arguments.names]
    with tempfile.TemporaryDirectory() as scratch:
        command = ["unshare", "--mount", "sh", "-ec", _OVERLAY, scratch, str(arguments.directory), *again]
        return subprocess.run(command, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
