"""A CDI specification of the shape that `nvidia-ctk cdi generate` writes, over devices that every Linux has."""

from pathlib import Path
from typing import Any

#: Finds the root as NVIDIA's hooks do: through the state on standard input and the bundle's config.json.
HOOK = r"""#!/bin/sh -e
bundle=$(sed 's/.*"bundle": *"\([^"]*\)".*/\1/')
root=$(sed 's/.*"path": *"\([^"]*\)".*/\1/' "$bundle/config.json")
case $1 in
create-symlinks) ln -sf "${3%%::*}" "$root${3##*::}" ;;
update-ldcache) { ls "$root$3"; env; cat "$bundle/config.json"; } >>"$root/var/ld.so.cache" ;;
hide) [ "$(stat -c %u /etc)" != 0 ] || mount -t tmpfs hidden "$root$2" ;;
esac
"""


def gpu_specification(directory: Path) -> dict[str, Any]:
    """Returns a specification of two GPUs, and writes its library and its hook to a directory."""
    library, program = directory / "libcuda.so.570.1", directory / "nvidia-cdi-hook"
    library.write_text("driver\n")
    program.write_text(HOOK)
    program.chmod(0o755)

    def hook(*args: str) -> dict[str, Any]:
        env = ["NVIDIA_CTK_DEBUG=false"]
        return {"hookName": "createContainer", "path": str(program), "args": [program.name, *args], "env": env}

    def edits(*numbers: int) -> dict[str, Any]:
        nodes = [
            {"path": "/dev/nvidia0", "type": "c", "major": 1, "minor": 11, "fileMode": 0o20666, "permissions": "rwm"},
            {"path": "/dev/nvidia1", "hostPath": "/dev/net/tun"},
        ]
        return {
            "deviceNodes": [nodes[each] for each in numbers],
            "hooks": [hook("create-symlinks", "--link", f"nvidia{each}::/dev/card{each}") for each in numbers],
            "additionalGids": [4400 + each for each in numbers],
        }

    names = {"0": [0], "1": [1], "GPU-aaaa": [0], "GPU-bbbb": [1], "all": [0, 1]}
    options = ["ro", "nosuid", "nodev", "rbind", "rprivate"]
    return {
        "cdiVersion": "0.7.0",
        "kind": "nvidia.com/gpu",
        "devices": [{"name": name, "containerEdits": edits(*numbers)} for name, numbers in names.items()],
        "containerEdits": {
            "env": ["NVIDIA_VISIBLE_DEVICES=void"],
            "deviceNodes": [{"path": "/dev/nvidiactl", "hostPath": "/dev/null"}],
            "mounts": [{"hostPath": str(library), "containerPath": f"/var/lib/{library.name}", "options": options}],
            "hooks": [
                hook("create-symlinks", "--link", f"{library.name}::/var/lib/libcuda.so.1"),
                hook("update-ldcache", "--folder", "/var/lib"),
                hook("hide", "/proc/driver"),
            ],
        },
    }
