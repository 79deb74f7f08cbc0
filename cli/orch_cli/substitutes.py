"""Tables of advice for commands and flags that orch has renamed, or that users know from other tools.

The tables are consulted only for a command or flag that does not exist, so an entry never shadows a real one.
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
    "--docker-api-prefix": "--docker-api-team",
    "--file": "--compose-file",
    "--force": "--yes",
    "--key": "--key-file",
    "--last": "--tail",
    "--listen-address": "--listen-addr",
    "--name": "--stack",
    "--project-name": "--stack",
}

#: Maps the verbs of kubectl and of everyday use to orch's command with that meaning, in any group that has the command.
VERBS: Final = {
    "add": "create",
    "delete": "rm",
    "describe": "inspect",
    "destroy": "rm",
    "edit": "update",
    "get": "ls",
    "list": "ls",
    "log": "logs",
    "patch": "update",
    "remove": "rm",
    "set": "update",
    "show": "inspect",
    "undo": "rollback",
}
#: Maps Kubernetes' kinds of object, in the singular, to the corresponding command group.
NOUNS: Final = {
    "configmap": "config",
    "cm": "config",
    "cronjob": "job",
    "daemonset": "service",
    "deploy": "service",
    "deployment": "service",
    "ingress": "route",
    "namespace": "stack",
    "ns": "stack",
    "po": "task",
    "pod": "task",
    "pv": "volume",
    "pvc": "volume",
    "statefulset": "service",
    "svc": "service",
}

_BUILD: Final = "describe the changes in a Dockerfile and use `orch build`"
_PAUSE_NODE: Final = "use `orch node update --availability pause NODE`"
_RESTART_STACK: Final = "use `orch service restart $(orch stack services -q STACK)`"
_SCALE: Final = "use `orch scale SERVICE=REPLICAS`"
_STACK_FILE: Final = "use -c FILE"
_YES: Final = "use -y or --yes"
_CONTAINER: Final = {
    "commit": _BUILD,
    "create": "use `orch run -d`, or `orch service create`",
    "diff": "look at the files with `orch exec` or `orch cp`; for a stack, use `orch plan` or `orch stack diff`",
    "export": "use `orch cp TASK:/ -` for a tar archive of the files, or `orch volume export`",
    "port": "`orch service ls` and `orch ps` show the published ports",
    "update": "use `orch service update`",
    "wait": "use `orch attach` for the exit status of a running container, or `orch inspect -f '{{.State.ExitCode}}'`",
}
_RENAMED: Final = {
    "backup target": "use `orch backup target set URL`, `orch backup target show` or `orch backup target rm`",
    "backup target --rm": "use `orch backup target rm`",
    "backup target --show-key": "use `orch backup key`",
    "cluster backup": "use `orch backup save FILE`",
    "cluster lock": "use `orch cluster update --autolock`",
    "cluster lock --off": "use `orch cluster update --autolock=false`",
    "cluster lock --rotate": "use `orch cluster unlock-key --rotate`",
    "cluster lock --show": "use `orch cluster unlock-key`",
    "cluster user": "use `orch user`",
    "cluster user add": "use `orch user create`, or `orch user renew` for an existing user",
    "cluster user ls": "use `orch user ls`",
    "cluster user rm": "use `orch user rm`",
    "domain": "use `orch dns-zone`",
    "domain dns": "use `orch dns-zone create`, or `orch dns-zone update` for an existing zone",
    "domain ls": "use `orch dns-zone ls`",
    "domain rm": "use `orch dns-zone rm`",
    "registry login --cluster": "leave it out: `orch login` always stores the credentials for the whole cluster",
    "registry logout --cluster": "leave it out: `orch logout` removes the credentials of the whole cluster",
    **{f"service {verb}": f"use `orch rollout {verb} SERVICE`" for verb in ("pause", "resume", "promote")},
    **{f"stack {verb}": f"use `orch rollout {verb} STACK`" for verb in ("resume", "promote")},
    "stack down -f": "use -c FILE for a stack file, or --yes to skip the question of --volumes",
    "stack rm -f": _YES,
    "team set": "use `orch team create`, or `orch team update` for an existing team",
    "volume failover -f": _YES,
}
_DOCKER: Final = {
    **_CONTAINER,
    **{f"task {verb}": advice for verb, advice in _CONTAINER.items()},
    "bake": "use `orch deploy --build` to build the images of a stack file",
    "buildx": "use `orch build`",
    "checkpoint": "orch cannot save running processes; `orch task pause` freezes a task",
    "context show": "use `orch context inspect -f '{{.Name}}'`",
    "context update": "use `orch context rm`, then `orch context create`",
    "manifest": "use `orch pull`, then `orch image inspect`",
    "node update --role": "use `orch node promote` or `orch node demote`",
    "plugin": "orch has no plugins; for network storage, use `orch volume create --opt`",
    "search": "search on the registry's website; `orch images` lists the cluster's images",
    "task prune": "old tasks are removed automatically; use `orch rm` for containers from `orch run`",
    "trust": "orch checks no signatures; name the image by its digest, as in `orch pull NAME@sha256:...`",
}
_COMPOSE: Final = {
    "compose": "orch reads Compose files itself: use `orch up`, `orch down` and `orch stack`",
    **{f"compose {verb}": f"use `orch {verb}`" for verb in ("up", "down", "ls", "exec", "cp", "scale", "stats")},
    **{f"compose {verb}": f"use `orch stack {verb} STACK`" for verb in ("ps", "start", "stop")},
    "compose build": "use `orch up --build`",
    "compose config": "use `orch stack config`",
    "compose logs": "use `orch logs --stack STACK`, or `orch logs SERVICE`",
    "compose pull": "use `orch up`, which deploys the newest image of each tag",
    "compose restart": _RESTART_STACK,
    "compose run": "use `orch run --rm --like SERVICE COMMAND`",
    "stack config -f": _STACK_FILE,
    "stack deploy --force-recreate": f"after the deploy, {_RESTART_STACK}",
    "stack deploy --remove-orphans": "use --prune",
    "stack deploy --scale": f"after the deploy, {_SCALE}",
    "stack deploy --wait": "leave it out: a deploy waits unless you add --detach",
    "stack deploy -f": _STACK_FILE,
    "stack deploy -p": "use --stack NAME",
    "stack down --remove-orphans": "leave it out: all services of the stack are removed",
    "stack plan -f": _STACK_FILE,
}
_KUBECTL: Final = {
    "apply": "use `orch deploy FILE`, with a Compose file",
    "autoscale": "use `orch service update --autoscale`",
    "cluster-info": "use `orch info`",
    "config current-context": "use `orch context ls`",
    "config get-contexts": "use `orch context ls`",
    "config use-context": "use `orch context use NAME`",
    "cordon": _PAUSE_NODE,
    "create -f": "use `orch deploy FILE`, with a Compose file",
    "delete -f": "use `orch down FILE`",
    "describe": "use `orch inspect NAME`, or `orch explain NAME` for the reason of its state",
    "expose": "use `orch service update --publish-add PORT:PORT SERVICE`, or --route-add for HTTPS",
    "get all": "use `orch service ls` and `orch ps`",
    "get events": "use `orch events --no-follow --tail 100`",
    "label": "use `orch node update --label-add KEY=VALUE NODE`, or `orch service update --label-add`",
    "node cordon": _PAUSE_NODE,
    "node drain --ignore-daemonsets": "leave it out: a drain stops the tasks of global services too",
    "node uncordon": "use `orch node activate NODE`",
    "rollout history": "use `orch stack history STACK`",
    "rollout restart": "use `orch service restart SERVICE`",
    "rollout status": "use `orch explain NAME` for a stack or service, or `orch status`",
    "rollout undo --to-revision": "use --to with a number from `orch stack history STACK`",
    "service scale --replicas": _SCALE,
    "set env": "use `orch service update --env-add KEY=VALUE SERVICE`",
    "set image": "use `orch service update --image IMAGE SERVICE`",
    "stack deploy --dry-run": "use `orch plan`",
    "taint": _PAUSE_NODE,
    "uncordon": "use `orch node activate NODE`",
}
_GUESSES: Final = {
    "backup create": "use `orch backup run`, or `orch backup save FILE` for the cluster state",
    "backup restore": "use `orch volume restore VOLUME`, or `orch cluster restore --from URL` on a bare host",
    "cluster nodes": "use `orch node ls`",
    "config update": "configs cannot be changed; change the file in the stack and use `orch deploy`",
    "secret update": "secrets cannot be changed; change the file in the stack and use `orch deploy`",
    "service history": "use `orch stack history STACK`, or `orch service ps SERVICE`",
    "service start": "use `orch stack start STACK SERVICE`, or `orch scale SERVICE=1`",
    "service status": "use `orch service ps SERVICE`, or `orch explain SERVICE`",
    "service stop": "use `orch stack stop STACK SERVICE`, or `orch scale SERVICE=0`",
    "stack create": "use `orch deploy FILE`",
    "stack logs": "use `orch logs --stack STACK`",
    "stack pause": "use `orch rollout pause STACK`, or `orch stack stop STACK` to stop its tasks",
    "stack restart": _RESTART_STACK,
    "stack update": "use `orch deploy FILE`",
    "volume backup": "use `orch backup run VOLUME`, or `orch volume export` for an archive",
    "volume update": "volumes cannot be changed; make a new one with `orch volume create`",
}
#: All advice, keyed by the words after ``orch``, with the canonical names of groups. The longest key that matches is
#: used. For a flag that has no new spelling, the key is the group, the command and the flag. A command that has only
#: moved to another group needs no entry, because `orch_cli.suggestions` searches all groups.
SUBSTITUTES: Final = _RENAMED | _DOCKER | _COMPOSE | _KUBECTL | _GUESSES
