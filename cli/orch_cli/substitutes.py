"""What to use instead of the commands that users expect, mostly from docker, and of those that orch no longer has."""

from typing import Final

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
#: Advice keyed by the words after ``orch``, using canonical group names.
SUBSTITUTES: Final = {
    **_CONTAINER,
    **{f"task {verb}": advice for verb, advice in _CONTAINER.items()},
    "backup restore": "use `orch volume restore VOLUME`, or `orch cluster restore --from URL` on a bare host",
    "bake": "use `orch deploy --build` to build the images of a stack file",
    "builder build": "use `orch build`",
    "buildx": "use `orch build`",
    "checkpoint": "orch cannot save running processes; `orch pause` freezes a task",
    "cluster unlock-key": "use `orch cluster lock --show`, or `orch cluster lock --rotate`",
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

_ALLOW: Final = "use `orch team set TEAM --allow PRIVILEGE`; administrators' own stacks need no permission"
_DENY: Final = "start a node with `orchd --deny PRIVILEGE` to refuse a privilege to everyone"
_REVOKE: Final = "use `orch team set TEAM --allow-rm PRIVILEGE`"
#: Advice for the commands and flags of 0.1.0, keyed in the same way.
REMOVED: Final = {
    "cluster policy": "`orch team inspect TEAM` shows what a team may use, `orch node inspect NODE` what a node denies",
    "cluster update --allow": _ALLOW,
    "cluster update --deny": _DENY,
    "cluster update --no-strict-policy": _ALLOW,
    "cluster update --policy-rm": _REVOKE,
    "cluster update --strict-policy": _DENY,
    "cluster user add --stack-prefix": "use `orch team set TEAM`, then `orch cluster user add NAME --team TEAM`",
    "domain grant": "use `orch team set TEAM --domain DOMAIN`; `orch team inspect TEAM` lists the domains",
    "domain revoke": "use `orch team set TEAM --domain-rm DOMAIN`",
    "network share": "use `orch team set TEAM --network NETWORK`",
    "network unshare": "use `orch team set TEAM --network-rm NETWORK`",
    "node update --allow": _ALLOW,
    "node update --deny": _DENY,
    "node update --policy-rm": _REVOKE,
    "quota": "use `orch team set TEAM --tasks COUNT --memory SIZE --ports LIST`; `orch team ls` shows the usage",
    "stack grant": _ALLOW,
    "stack revoke": _REVOKE,
}
