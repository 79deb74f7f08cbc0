"""What to use instead of the commands and flags that users expect from other tools, or that orch has renamed.

These tables are consulted only for a command or flag that does not exist, so a row never hides anything.
"""

from typing import Final

#: The new spelling of each old flag. A row applies to every command that has the new flag.
RENAMED_FLAGS: Final = {
    "--acme-ca": "--acme-ca-file",
    "--advertise-address": "--advertise-addr",
    "--ca": "--ca-file",
    "--cert": "--cert-file",
    "--datastore-cafile": "--datastore-ca-file",
    "--datastore-certfile": "--datastore-cert-file",
    "--datastore-keyfile": "--datastore-key-file",
    "--file": "--compose-file",
    "--force": "--yes",
    "--key": "--key-file",
    "--last": "--tail",
    "--listen-address": "--listen-addr",
}

_BUILD: Final = "describe the changes in a Dockerfile and use `orch build`"
_CONTAINER: Final = {
    "commit": _BUILD,
    "create": "use `orch run -d`, or `orch service create`",
    "diff": "look at the files with `orch exec` or `orch cp`",
    "export": "use `orch cp TASK:/ -` for a tar archive of the files",
    "port": "`orch service ls` and `orch ps` show the published ports",
    "update": "use `orch service update`",
    "wait": "use `orch attach` for the exit status of a running container, or `orch inspect -f '{{.State.ExitCode}}'`",
}
#: Advice keyed by the words after ``orch``, with the canonical names of groups. The longest key that matches is used.
#: For a flag that has no new spelling, the key is the group, the command and the flag.
SUBSTITUTES: Final = {
    **_CONTAINER,
    **{f"task {verb}": advice for verb, advice in _CONTAINER.items()},
    "backup restore": "use `orch volume restore VOLUME`, or `orch cluster restore --from URL` on a bare host",
    "bake": "use `orch deploy --build` to build the images of a stack file",
    "builder build": "use `orch build`",
    "buildx": "use `orch build`",
    "checkpoint": "orch cannot save running processes; `orch pause` freezes a task",
    "cluster backup": "use `orch backup save FILE`",
    "cluster lock": "use `orch cluster update --autolock`; `orch cluster unlock-key` shows or rotates the key",
    "cluster user": "use `orch user`",
    "domain": "use `orch dns-zone`",
    "team set": "use `orch team create` or `orch team update`",
    "compose": "use `orch up` and `orch down`; orch reads Compose files",
    "context show": "use `orch context inspect -f '{{.Name}}'`",
    "context update": "use `orch context rm`, then `orch context create`",
    "manifest": "use `orch pull`, then `orch image inspect`",
    "plugin": "orch has no plugins; for network storage, use `orch volume create --opt`",
    "search": "search on the registry's website; `orch images` lists the cluster's images",
    "service start": "use `orch stack start STACK SERVICE`, or `orch service scale`",
    "service stop": "use `orch stack stop STACK SERVICE`, or `orch service scale`",
    "system info": "use `orch info`, or `orch node info`",
    "task logs": "use `orch logs`",
    "task prune": "old tasks are removed automatically; use `orch rm` for containers from `orch run`",
    "trust": "orch checks no signatures; name the image by its digest, as in `orch pull NAME@sha256:...`",
    "volume backup": "use `orch backup run VOLUME`, or `orch volume export` for an archive",
    "volume update": "volumes cannot be changed; make a new one with `orch volume create`",
}
