"""The help of ``orch`` and of its command groups, and the examples in the help of single commands."""

import textwrap
from collections.abc import Mapping
from typing import Final

from orch_cli.command_table import GROUPS, Subcommand

_INTRODUCTION: Final = """\
Usage: orch [--host HOST|CONTEXT] [--stale] COMMAND

orch runs the services of Compose files on a cluster of Linux hosts. To get started:

  orch cluster init         Create a cluster here, or on hosts through ssh
  orch deploy compose.yaml  Deploy a stack and wait until it runs
  orch status               Check that all is well"""
_CONCLUSION: Final = """\
Run `orch COMMAND --help` for a command's options, or for the commands of a group.
--host or ORCH_HOST selects a cluster, and ORCH_DEBUG=1 shows tracebacks.
If most managers are down, --stale still shows what one manager last knew, which may be out of date."""
_WIDTH: Final = 100

#: The entries under each heading of ``orch --help``: first the shortcuts for daily work, and then the groups.
SECTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "Set up": ("cluster", "node", "context", "playground", "completion"),
    "Deploy": ("deploy", "plan", "scale", "rollback", "down", "env", "stack", "service", "rollout", "job"),
    "Inspect": ("status", "explain", "ls", "ps", "logs", "exec", "ui", "task", "route", "doctor", "system"),
    "Manage": (
        "secret", "config", "volume", "backup", "operation", "network", "dns-zone", "image", "builder",
        "registry", "user", "team", "notify",
    ),
}  # fmt: skip

#: The examples in the help of the most used commands. For each command, maps a description to a command line.
EXAMPLES: Final[Mapping[str, Mapping[str, str]]] = {
    "cluster init": {
        "Create a cluster of one node": "orch cluster init",
        "Install orch on two hosts, and make them a cluster": "orch cluster init admin@host-1 admin@host-2",
        "Choose the address that other nodes connect to": "orch cluster init --advertise-addr 10.0.0.1",
    },
    "node firewall": {
        "Show what this host's firewall must let in": "orch node firewall",
        "Open those ports on another host": "orch node firewall --apply root@10.0.0.2",
    },
    "node add": {"Install orch on two hosts, and add them as workers": "orch node add root@10.0.0.2 root@10.0.0.3"},
    "node drain": {"Empty a node for maintenance, including its volumes": "orch node drain --move-volumes node-2"},
    "stack deploy": {
        "Deploy stack.yml or compose.yaml from the current directory": "orch deploy",
        "Deploy shop.yml as the stack shop, and roll back if it fails": "orch deploy --atomic shop.yml",
        "Merge two files, and name the stack": "orch deploy -c base.yml -c production.yml shop",
    },
    "stack plan": {"Preview a deploy, including what --prune would remove": "orch plan --prune shop.yml"},
    "stack ls": {"Show the current release of each stack": "orch ls --format 'table {{.Name}}\\t{{.Release}}'"},
    "stack down": {
        "Remove the stack of the current directory, and keep its volumes": "orch down",
        "Remove a stack and delete its volumes": "orch down --volumes shop",
    },
    "env set": {
        "Change two variables, and restart the services that use them": "orch env set shop LOG_LEVEL=debug WORKERS=4",
        "Store all variables of a file, so that deploys no longer need it": "orch env set shop --env-file .env",
    },
    "rollout status": {"Wait up to two minutes for an update": "orch rollout status --timeout 2m shop_web"},
    "rollout undo": {
        "Return a stack to its last successful release": "orch rollback shop",
        "Return it to a release that `orch stack history shop` lists": "orch rollback --to 3 shop",
    },
    "service create": {
        "Run two replicas of nginx on port 8080": "orch service create --name web --replicas 2 -p 8080:80 nginx:1.27"
    },
    "service update": {
        "Roll out another image": "orch service update --image nginx:1.28 web",
        "Set one environment variable and remove another": "orch service update --env-add MODE=live --env-rm DEBUG web",
    },
    "service ls": {"List the services of one stack": "orch service ls --filter stack=shop"},
    "service scale": {"Scale two services at once": "orch scale shop_web=5 shop_worker=2"},
    "service logs": {
        "Follow a service, starting with its last 50 lines": "orch logs -f --tail 50 shop_web",
        "Search the last hour of a whole stack": "orch logs --stack shop --since 1h --grep Traceback",
    },
    "task ls": {
        "List the tasks of a service, including stopped ones": "orch ps -a shop_web",
        "List the tasks on one node": "orch ps --filter node=node-2",
    },
    "task exec": {
        "Open a shell in the first task of a service": "orch exec -it shop_web sh",
        "Run a command in its second replica": "orch exec shop_web.2 env",
    },
    "task run": {
        "Open a shell in a temporary container": "orch run --rm -it alpine sh",
        "Run a one-off command with a service's settings": "orch run --rm --like shop_web ./manage.py migrate",
    },
    "task cp": {"Copy a file out of a task": "orch cp shop_web.1:/etc/nginx/nginx.conf ."},
    "image build": {"Build the Dockerfile of the current directory": "orch build -t shop/web:2 ."},
    "secret create": {
        "Create a secret from a file": "orch secret create db_password password.txt",
        "Read the value from standard input": "printf %s 's3cret' | orch secret create db_password -",
    },
    "user create": {"Create a user who can only read": "orch user create --role read ann"},
    "node update": {"Label a node": "orch node update --label-add disk=ssd node-2"},
    "task port-forward": {"Reach port 80 of a service at localhost:8080": "orch port-forward shop_web 8080:80"},
    "system status": {"Check the whole cluster": "orch status", "Check one stack": "orch status shop"},
    "system explain": {"Find out why a service is not running": "orch explain shop_web"},
    "system ui": {"Print the sign-in address instead of opening a browser": "orch ui --no-browser"},
    "system events": {"Show what happened to a stack overnight": "orch events --since 12h --no-follow -f stack=shop"},
}


def example_lines(command: str) -> list[str]:
    """Returns the examples of a command such as ``stack deploy``, each below a shell comment that explains it."""
    return [line for purpose, example in EXAMPLES.get(command, {}).items() for line in (f"# {purpose}", example)]


def subgroups(parent: str = "") -> dict[str, str]:
    """Returns the names and help texts of the groups within a group, or of those at the top level."""
    return {name.split()[-1]: group.help for name, group in GROUPS.items() if name.rpartition(" ")[0] == parent}


def top_level_help() -> str:
    """Returns the text of ``orch --help``."""
    shortcuts = {
        shortcut: command.help
        for group in GROUPS.values()
        for command in group.listed.values()
        for shortcut in command.shortcuts
    }
    texts = shortcuts | subgroups()
    width = max(len(name) for names in SECTIONS.values() for name in names) + len(" ...")
    paragraphs = [_INTRODUCTION]
    for heading, names in SECTIONS.items():
        entries = {f"{name} ..." if name in GROUPS else name: texts[name] for name in names}
        paragraphs.append(f"{heading}:\n{_entries(entries, width)}")
    others = ", ".join(sorted(set(shortcuts).difference(*SECTIONS.values())))
    wrapped = textwrap.fill(others, _WIDTH, break_on_hyphens=False)
    paragraphs.append(f"More commands:\n{textwrap.indent(wrapped, '  ')}")
    return "\n\n".join([*paragraphs, _CONCLUSION])


def group_help(group_name: str) -> str:
    """Returns the text of ``orch GROUP --help``."""
    group = GROUPS[group_name]
    commands = {name: _with_shortcuts(command) for name, command in group.listed.items()} | subgroups(group_name)
    usage = f"Usage: orch {group_name} {'[COMMAND]' if group.default else 'COMMAND'}"
    paragraphs = [usage, group.help, f"Commands:\n{_entries(commands, max(map(len, commands)))}"]
    if group.default:
        paragraphs.append(f"Without a command: {group.commands[group.default].help}.")
    return "\n\n".join([*paragraphs, f"Run `orch {group_name} COMMAND --help` for a command's options."])


def _with_shortcuts(command: Subcommand) -> str:
    shortcuts = ", ".join(f"orch {shortcut}" for shortcut in command.shortcuts)
    return f"{command.help} ({shortcuts})" if shortcuts else command.help


def _entries(table: Mapping[str, str], width: int) -> str:
    return "\n".join(f"  {name:<{width}}  {text}" for name, text in table.items())
