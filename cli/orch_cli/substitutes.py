"""Tables of advice for commands and flags that users know from other tools.

The tables are consulted only for a command or flag that does not exist, so an entry never shadows a real one.
"""

from collections.abc import Mapping
from typing import Final

_BY_STACK: Final = {
    "--stack": "use --stack NAME",
    "stack=": "use --filter stack=NAME",
    "STACK": "give the stack's name as an argument; the name of a service includes its stack, as in shop_web",
    "SERVICE": "leave it out: the name of a service includes its stack, as in shop_web",
    "label=": "use --filter label=com.docker.stack.namespace=STACK",
    "": "leave it out: orch has stacks instead, and the names of their objects begin with STACK_",
}
_BY_LABEL: Final = {
    "label=": "use --filter label=KEY=VALUE",
    "--label-add": "use --label-add KEY=VALUE",
    "SERVICE": "name the service; `orch service ls --filter label=KEY=VALUE` finds services by label",
}
_FILE: Final = {"--compose-file": "use -c FILE"}
_HOST: Final = {"": "choose the cluster before the command, as in `orch --host CONTEXT ps`, or use `orch context use`"}
_OUTPUT: Final = {
    "--no-trunc": "use --format json instead of json or yaml, and --no-trunc instead of wide",
    "--format": "use --format json",
    "FILE": "give the file as an argument",
}
_WATCH: Final = {
    "--timeout": "leave it out: the command waits by default",
    "--format": "repeat the command with `watch`, or use `orch rollout status` or `orch events`",
}
_WHOLE_CLUSTER: Final = {"--format": "leave it out: a list covers all stacks"}
#: Advice for the flags that kubectl, Compose and Docker have on many commands. For each flag, the first entry that fits
#: the command is used. An entry's key is what the command must accept: a flag, a filter such as ``label=``, an argument
#: such as ``STACK``, or "" for any command.
FOREIGN_FLAGS: Final[Mapping[str, Mapping[str, str]]] = {
    **dict.fromkeys(("-A", "--all-namespaces"), _WHOLE_CLUSTER),
    **{flag: {"--filter": "leave it out: the list is complete"} for flag in ("-a", "--all")},
    **{flag: {"TASK": "leave it out: a task has one container, so name its service"} for flag in ("-c", "--container")},
    **dict.fromkeys(("--context", "--kube-context", "--kubeconfig", "-H", "--host"), _HOST),
    **{flag: {"--env-add": "use --env-add KEY=VALUE"} for flag in ("-e", "--env")},
    **dict.fromkeys(("-f", "--file", "--filename"), _FILE),
    **dict.fromkeys(("-l", "--selector"), _BY_LABEL),
    **dict.fromkeys(("-n", "--namespace", "--project-name"), _BY_STACK),
    **dict.fromkeys(("-o", "--output"), _OUTPUT),
    **{flag: {"--mount": "use --mount source=VOLUME,target=PATH"} for flag in ("-v", "--volume")},
    **dict.fromkeys(("-w", "--watch"), _WATCH),
    "-p": {
        "--publish-add": "use --publish-add PORT:PORT",
        "--password-stdin": "use --password-stdin",
        **_BY_STACK,
    },
    "-t": {"--timeout": "use --timeout DURATION to limit the wait"},
    "--dry-run": {"--prune": "use `orch plan`", "--to": "use `orch stack diff STACK`"},
    "--field-selector": {"--filter": "use --filter KEY=VALUE; --help lists the keys"},
    "--image": {"IMAGE": "give the image as an argument, and the name with --name NAME"},
    "--replicas": {
        "SERVICE=REPLICAS": "use `orch scale SERVICE=REPLICAS`",
        "IMAGE": "use `orch service create --name NAME --replicas N IMAGE`",
        "--compose-file": "set deploy.replicas in the stack file, or use `orch scale SERVICE=REPLICAS`",
    },
    "--timeout": {"": "leave it out, or limit the command with `timeout SECONDS`"},
    "--wait": {"--detach": "leave it out: the command waits unless you add --detach"},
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
    "ds": "service",
    "ing": "route",
    "ingress": "route",
    "namespace": "stack",
    "no": "node",
    "ns": "stack",
    "po": "task",
    "pod": "task",
    "pv": "volume",
    "pvc": "volume",
    "rolebinding": "user",
    "serviceaccount": "user",
    "statefulset": "service",
    "sts": "service",
    "svc": "service",
}

_BUILD: Final = "describe the changes in a Dockerfile and use `orch build`"
_PAUSE_NODE: Final = "use `orch node update --availability pause NODE`"
_RESTART_STACK: Final = "use `orch rollout restart STACK`"
_SCALE: Final = "use `orch scale SERVICE=REPLICAS`"
_CREATE_JOB: Final = "use `orch service create --name NAME --mode replicated-job IMAGE`; add --schedule for a cron job"
_DEPLOY: Final = "use `orch deploy FILE`, with a Compose file"
_IDENTITY: Final = "use `orch context ls`, which marks the current context and shows its user and role"
_PREVIOUS: Final = "use `orch logs TASK` with the ID of an earlier task from `orch ps -a SERVICE`"
#: The advice for ``kubectl top nodes``.
NODE_USAGE: Final = "use `orch ui` for the CPU and memory usage of each node, or `orch stats --no-stream` for each task"
_CONTAINER: Final = {
    "commit": _BUILD,
    "create": "use `orch run -d IMAGE`, or `orch service create`",
    "diff": "look at the files with `orch exec` or `orch cp`",
    "export": "use `orch cp TASK:/ -` for a tar archive of the files, or `orch volume export`",
    "port": "`orch service ls` and `orch ps` show the published ports",
    "update": "use `orch service update`",
    "wait": "use `orch attach`, or `orch inspect -f '{{.State.ExitCode}}' CONTAINER` after the container has exited",
}
_DOCKER: Final = {
    **_CONTAINER,
    **{f"task {verb}": advice for verb, advice in _CONTAINER.items()},
    "diff": "use `orch plan FILE` to see what a deploy would change, or `orch stack diff` to compare releases",
    "wait": "use `orch rollout status`, or `orch attach` for the exit status of a container",
    "bake": "use `orch deploy` to build the images of a stack file",
    "buildx": "use `orch build`",
    "checkpoint": "orch cannot save running processes; `orch task pause` freezes a task",
    "context show": "use `orch context inspect -f '{{.Name}}'`",
    "context update": "use `orch context rm`, then `orch context create`",
    "manifest": "use `orch pull`, then `orch image inspect`",
    "cluster init --autolock": "afterwards, use `orch cluster update --autolock`",
    "node update --role": "use `orch node promote` or `orch node demote`",
    "plugin": "orch has no plugins; for network storage, use `orch volume create --opt KEY=VALUE NAME`",
    "search": "search on the registry's website; `orch images` lists the cluster's images",
    "service rm -f": "leave it out: a service is removed even while it runs",
    "system prune --volumes": "leave it out, and then use `orch volume prune`",
    "task prune": "old tasks are removed automatically; use `orch rm` for standalone containers",
    "trust": "orch checks no signatures; name the image by its digest, as in `orch pull NAME@sha256:...`",
}
_SERVICE_NAMES: Final = "the full name of a service is STACK_SERVICE"
_COMPOSE: Final = {
    "compose": "orch reads Compose files itself: use `orch up`, `orch down` and `orch stack`",
    **{f"compose {verb}": f"use `orch {verb}`" for verb in ("up", "down", "ls", "images", "version")},
    **{f"compose {verb}": f"use `orch {verb}`; {_SERVICE_NAMES}" for verb in ("exec", "cp", "scale", "top")},
    **{f"compose {verb}": f"use `orch stack {verb} STACK`" for verb in ("ps", "start", "stop")},
    "compose build": "use `orch up`, which builds first, or `orch build`",
    "compose config": "use `orch stack config`",
    "compose events": "use `orch events --filter stack=STACK`",
    "compose logs": "use `orch logs --stack STACK`, or `orch logs STACK_SERVICE`",
    "compose kill": "use `orch stack stop STACK`",
    "compose port": _CONTAINER["port"],
    "compose pull": "use `orch up`, which deploys the newest image of each tag",
    "compose restart": f"{_RESTART_STACK}, or `orch rollout restart STACK_SERVICE`",
    "compose rm": "use `orch down`",
    "compose run": "use `orch run --rm --like STACK_SERVICE COMMAND`",
    "compose stats": "use `orch stats --stack STACK`",
    "stack deploy --force-recreate": f"after the deploy, {_RESTART_STACK}",
    "stack deploy --remove-orphans": "use --prune",
    "stack deploy --scale": f"after the deploy, {_SCALE}",
    "stack deploy --pull": "leave it out: a deploy uses the newest image of each tag",
    "stack down --remove-orphans": "leave it out: all services of the stack are removed",
}
_KUBECTL: Final = {
    **{
        f"{kind} create {flag}": advice
        for kind in ("secret", "config")
        for flag, advice in (
            ("--from-file", f"use `orch {kind} create NAME FILE`"),
            ("--from-literal", f"use `printf %s VALUE | orch {kind} create NAME -`"),
        )
    },
    "apply": _DEPLOY,
    "auth": _IDENTITY,
    "autoscale": "use `orch service update --autoscale min=2,max=10,cpu=70% SERVICE`",
    "cluster-info": "use `orch info`",
    "config current-context": "use `orch context ls`",
    "config get-contexts": "use `orch context ls`",
    "config use-context": "use `orch context use NAME`",
    "config view": "use `orch context ls`, or `orch context inspect`",
    "cordon": _PAUSE_NODE,
    "create -f": _DEPLOY,
    "create cronjob": _CREATE_JOB,
    "create job": _CREATE_JOB,
    **dict.fromkeys(("create namespace", "create ns"), "use `orch deploy --stack NAME FILE`, which creates the stack"),
    "create secret docker-registry": "use `orch login`",
    "dashboard": "use `orch ui`",
    "debug": "use `orch exec -it SERVICE sh`, or `orch run --rm -it --like SERVICE sh`",
    **dict.fromkeys(("delete pod", "delete pods"), "use `orch kill`; the task's service then replaces it"),
    "delete -f": "use `orch down -c FILE`",
    "describe": "use `orch inspect NAME`, or `orch explain NAME` for the reason of its state",
    "expose": "use `orch service update --publish-add PORT:PORT SERVICE`, or --route-add for HTTPS",
    "get all": "use `orch service ls` and `orch ps`",
    "get events": "use `orch events --no-follow --tail 100`",
    "label": "use `orch node update --label-add KEY=VALUE NODE`, or the same flag of `orch service update`",
    "node cordon": _PAUSE_NODE,
    "node drain --delete-emptydir-data": "leave it out: only volumes keep a node from being drained",
    "node drain --ignore-daemonsets": "leave it out: a drain stops the tasks of global services too",
    "node label": "use `orch node update --label-add KEY=VALUE NODE`",
    "node top": NODE_USAGE,
    "node uncordon": "use `orch node activate NODE`",
    "rollout undo --to-revision": "use --to with a number from `orch stack history STACK`",
    "service logs --previous": _PREVIOUS,
    "service logs -p": f"for a stack, use --stack NAME; for a previous container, {_PREVIOUS}",
    "set env": "use `orch service update --env-add KEY=VALUE SERVICE`",
    "set image": "use `orch service update --image IMAGE SERVICE`",
    "set resources": "use `orch service update --limit-cpu 0.5 --limit-memory 512M SERVICE`",
    "taint": _PAUSE_NODE,
    "uncordon": "use `orch node activate NODE`",
}
_HELM: Final = {
    "install": _DEPLOY,
    "lint": "use `orch stack config --quiet FILE`",
    "template": "use `orch stack config FILE`",
    "uninstall": "use `orch down STACK`",
    "upgrade": "use `orch deploy FILE` for a stack, or `orch node upgrade` for orch itself",
}
_GUESSES: Final = {
    "backup create": "use `orch backup run`, or `orch backup save FILE` for the cluster state",
    "backup restore": "use `orch volume restore VOLUME`, or `orch cluster restore --from URL` on a bare host",
    "node stats": NODE_USAGE,
    "cluster status": "use `orch status`, or `orch node ls`",
    "context current": "use `orch context ls`",
    "health": "use `orch status`",
    "job create": _CREATE_JOB,
    "route create": "use `orch service update --route-add HOST SERVICE`",
    "service env": "use `orch service update --env-add KEY=VALUE SERVICE`, or `orch exec SERVICE env`",
    "shell": "use `orch exec -it SERVICE sh`",
    "volume snapshot": "use `orch backup run VOLUME`",
    "cluster nodes": "use `orch node ls`",
    "config update": "configs cannot be changed; change the file in the stack and use `orch deploy`",
    "secret rotate": "change the secret's file in the stack and use `orch deploy`",
    "secret update": "secrets cannot be changed; change the file in the stack and use `orch deploy`",
    "service history": "use `orch rollout history SERVICE`",
    "service start": "use `orch stack start STACK SERVICE`, or `orch scale SERVICE=1`",
    "service status": "use `orch service ps SERVICE`, or `orch rollout status SERVICE` to wait for it",
    "service stop": "use `orch stack stop STACK SERVICE`, or `orch scale SERVICE=0`",
    "stack create": "use `orch deploy FILE`",
    "stack logs": "use `orch logs --stack STACK`",
    "stack pause": "use `orch rollout pause STACK`, or `orch stack stop STACK` to stop its tasks",
    "stack restart": _RESTART_STACK,
    "stack status": "use `orch status STACK`, or `orch rollout status STACK` to wait for a deploy",
    "stack update": "use `orch deploy FILE`",
    "volume backup": "use `orch backup run VOLUME`, or `orch volume export` for an archive",
    "volume update": "volumes cannot be changed; make a new one with `orch volume create`",
    "whoami": _IDENTITY,
}
#: All advice, keyed by the words after ``orch``, with the canonical names of groups. The longest key that matches is
#: used. For a flag, the key is the group, the command and the flag. A command that has only
#: moved to another group needs no entry, because `orch_cli.suggestions` searches all groups.
SUBSTITUTES: Final = _DOCKER | _COMPOSE | _KUBECTL | _HELM | _GUESSES
