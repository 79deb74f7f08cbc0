"""The table of all commands: their names, aliases, help texts and handlers.

To add a command, define a `CommandHandler` in `orch_cli.commands` and add a row here. A new group also needs a
heading in `orch_cli.help.SECTIONS`. Handlers are referenced by name, so that only the module of the command that runs
is imported.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple


class Subcommand(NamedTuple):
    """A command within a group, such as ``deploy`` in ``orch stack deploy``."""

    #: The location of the `CommandHandler` as ``module:NAME``, relative to `orch_cli.commands`.
    handler: str
    help: str
    #: Other names within the group.
    aliases: tuple[str, ...] = ()
    #: Names that work without the group, as in ``orch deploy``.
    shortcuts: tuple[str, ...] = ()
    #: Further shortcuts for compatibility with Docker, such as ``orch rename``. Help and completion omit them.
    hidden_shortcuts: tuple[str, ...] = ()
    #: Whether help, completion and the man page omit the command.
    hidden: bool = False


class CommandGroup(NamedTuple):
    """The commands for one kind of object, such as ``orch stack``."""

    help: str
    commands: Mapping[str, Subcommand]
    aliases: tuple[str, ...] = ()
    #: The command to run if none is given.
    default: str = ""

    @property
    def listed(self) -> dict[str, Subcommand]:
        """The commands that are not hidden."""
        return {name: command for name, command in self.commands.items() if not command.hidden}


#: All command groups, by name. A name of two words, such as ``backup target``, is a subgroup of the group before it.
GROUPS: Final[Mapping[str, CommandGroup]] = {
    "stack": CommandGroup(
        "Manage stacks: services that are deployed together",
        {
            "deploy": Subcommand(
                "stack.deploy:DEPLOY",
                "Deploy a stack and wait until it runs",
                aliases=("up",),
                shortcuts=("deploy", "up"),
            ),
            "plan": Subcommand("stack.deploy:PLAN", "Show what a deploy would change", shortcuts=("plan",)),
            "ls": Subcommand("stack.manage:LS", "List stacks", aliases=("list",), shortcuts=("ls",)),
            "ps": Subcommand("stack.manage:PS", "List the tasks of a stack"),
            "services": Subcommand("stack.manage:LIST_SERVICES", "List the services of a stack"),
            "rm": Subcommand("stack.remove:RM", "Remove stacks", aliases=("remove",)),
            "down": Subcommand(
                "stack.remove:DOWN",
                "Remove a stack; by default, that of the stack file in this directory",
                shortcuts=("down",),
            ),
            "stop": Subcommand("stack.manage:STOP", "Stop a stack or some of its services for maintenance"),
            "start": Subcommand("stack.manage:START", "Start a stopped stack, or some of its services"),
            "config": Subcommand("stack.config:CONFIG", "Print the merged stack file, or Kubernetes manifests"),
            "inspect": Subcommand("inspect:STACK", "Show details of stacks"),
            "history": Subcommand("stack.releases:HISTORY", "List the releases of a stack and their status"),
            "diff": Subcommand(
                "stack.releases:DIFF", "Compare two releases of a stack, or a release with the running stack"
            ),
            "rollback": Subcommand("stack.deploy:ROLLBACK", "Return a stack to an earlier release"),
        },
    ),
    "service": CommandGroup(
        "Manage services",
        {
            "create": Subcommand("service_edit:CREATE", "Create a service and wait until it runs"),
            "update": Subcommand("service_edit:UPDATE", "Change a service in a rolling update"),
            "ls": Subcommand("service:LS", "List services", aliases=("list",)),
            "ps": Subcommand("service:PS", "List the tasks of services"),
            "inspect": Subcommand("inspect:SERVICE", "Show details of services"),
            "logs": Subcommand("logs:LOGS", "Show the logs of services, tasks or a stack", shortcuts=("logs",)),
            "scale": Subcommand("service:SCALE", "Set the number of replicas of services", shortcuts=("scale",)),
            "rebalance": Subcommand(
                "rebalance:REBALANCE", "Spread replicas evenly over the nodes", shortcuts=("rebalance",)
            ),
            "rollback": Subcommand("service:ROLLBACK", "Return services to the last successful revision"),
            "restart": Subcommand("service:RESTART", "Restart services by replacing their tasks in a rolling update"),
            "rm": Subcommand("service:RM", "Remove services", aliases=("remove",)),
        },
    ),
    "rollout": CommandGroup(
        "Follow and control the rolling update of a stack or service",
        {
            "status": Subcommand("rollout:STATUS", "Wait until a rollout has finished, and show its progress"),
            "history": Subcommand("rollout:HISTORY", "List the releases of a stack, or of a service's stack"),
            "restart": Subcommand(
                "rollout:RESTART", "Restart a service, or a stack without its jobs, in a rolling update"
            ),
            "pause": Subcommand("rollout:PAUSE", "Pause a rollout"),
            "resume": Subcommand("rollout:RESUME", "Continue a paused rollout"),
            "promote": Subcommand("rollout:PROMOTE", "Promote the canaries, and update the remaining tasks"),
            "undo": Subcommand(
                "rollout:UNDO",
                "Roll back a stack or service to its last successful release or revision",
                aliases=("rollback",),
                shortcuts=("rollback",),
            ),
        },
    ),
    "job": CommandGroup(
        "Manage jobs and their schedules",
        {
            "ls": Subcommand("job:LS", "List jobs with their next and last runs", aliases=("list",)),
            "run": Subcommand("job:RUN", "Run a job now and print its output"),
            "history": Subcommand("job:HISTORY", "List the runs of a job, or print the output of one"),
        },
    ),
    "task": CommandGroup(
        "Manage containers: the tasks of services, and standalone ones (alias: container)",
        {
            "ls": Subcommand(
                "task.listing:LS", "List the tasks of the whole cluster", aliases=("list", "ps"), shortcuts=("ps",)
            ),
            "inspect": Subcommand("inspect:TASK", "Show details of tasks"),
            "run": Subcommand("task.run:RUN", "Run a standalone container, outside any service", shortcuts=("run",)),
            "start": Subcommand("task.run:START", "Start stopped standalone containers", shortcuts=("start",)),
            "stop": Subcommand("task.run:STOP", "Stop standalone containers", shortcuts=("stop",)),
            "restart": Subcommand("task.run:RESTART", "Restart standalone containers", shortcuts=("restart",)),
            "rename": Subcommand("task.run:RENAME", "Rename a standalone container", hidden_shortcuts=("rename",)),
            "rm": Subcommand("task.run:RM", "Remove standalone containers", shortcuts=("rm",)),
            "exec": Subcommand("task.exec:EXEC", "Run a command in a running task", shortcuts=("exec",)),
            "attach": Subcommand("task.attach:ATTACH", "Attach to a task's input and output", shortcuts=("attach",)),
            "cp": Subcommand("task.copy:CP", "Copy files to or from a running task", shortcuts=("cp",)),
            "port-forward": Subcommand(
                "task.port_forward:PORT_FORWARD", "Forward local ports to a task", shortcuts=("port-forward",)
            ),
            "top": Subcommand("task.pause:TOP", "List the processes of a task", shortcuts=("top",)),
            "stats": Subcommand("task.stats:STATS", "Show the resource usage of tasks", shortcuts=("stats",)),
            "kill": Subcommand("task.pause:KILL", "Send a signal to tasks", shortcuts=("kill",)),
            "pause": Subcommand("task.pause:PAUSE", "Pause tasks", hidden_shortcuts=("pause",)),
            "unpause": Subcommand("task.pause:UNPAUSE", "Resume paused tasks", hidden_shortcuts=("unpause",)),
        },
        aliases=("container",),
    ),
    "node": CommandGroup(
        "Manage nodes",
        {
            "ls": Subcommand("node:LS", "List nodes", aliases=("list",)),
            "ps": Subcommand("node:PS", "List the tasks on nodes"),
            "inspect": Subcommand("inspect:NODE", "Show details of nodes"),
            "add": Subcommand("node_hosts:ADD", "Install orch on hosts through ssh, and join them to the cluster"),
            "upgrade": Subcommand("node_hosts:UPGRADE", "Upgrade all nodes to this version, one at a time"),
            "firewall": Subcommand(
                "node_firewall:FIREWALL", "Show or open the ports that a host's firewall must let in"
            ),
            "update": Subcommand("node:UPDATE", "Change a node's labels, availability or name"),
            "drain": Subcommand("node:DRAIN", "Move all tasks off nodes"),
            "activate": Subcommand("node:ACTIVATE", "Let nodes accept tasks again"),
            "promote": Subcommand("node:PROMOTE", "Promote workers to managers"),
            "demote": Subcommand("node:DEMOTE", "Demote managers to workers"),
            "rm": Subcommand("node:RM", "Remove nodes from the cluster", aliases=("remove",)),
            "set-address": Subcommand("cluster.lifecycle:SET_ADDRESS", "Change the address of this node"),
            "info": Subcommand("node:INFO", "Show the state of this node"),
        },
    ),
    "image": CommandGroup(
        "Manage images",
        {
            "ls": Subcommand("image.manage:LS", "List images", aliases=("list",), shortcuts=("images",)),
            "pull": Subcommand("image.transfer:PULL", "Download an image from a registry", shortcuts=("pull",)),
            "push": Subcommand("image.transfer:PUSH", "Upload an image to a registry", shortcuts=("push",)),
            "load": Subcommand("image.transfer:LOAD", "Load images from an archive", shortcuts=("load",)),
            "save": Subcommand("image.transfer:SAVE", "Save images to an archive", shortcuts=("save",)),
            "import": Subcommand(
                "image.transfer:IMPORT", "Create an image from a file system archive", hidden_shortcuts=("import",)
            ),
            "build": Subcommand("image.build:BUILD", "Build an image from a Dockerfile", shortcuts=("build",)),
            "inspect": Subcommand("inspect:IMAGE", "Show details of images"),
            "history": Subcommand("image.history:HISTORY", "Show the layers of an image", shortcuts=("history",)),
            "tag": Subcommand("image.manage:TAG", "Tag an image", shortcuts=("tag",)),
            "rm": Subcommand("image.manage:RM", "Remove images", aliases=("remove",), shortcuts=("rmi",)),
            "prune": Subcommand("image.disk:PRUNE_IMAGES", "Remove unused images"),
        },
    ),
    "builder": CommandGroup(
        "Manage the build cache",
        {"prune": Subcommand("image.disk:PRUNE_CACHE", "Remove the unused entries of the build cache")},
    ),
    "registry": CommandGroup(
        "Manage registry credentials",
        {
            "login": Subcommand("registry:LOGIN", "Store registry credentials for all nodes", shortcuts=("login",)),
            "logout": Subcommand("registry:LOGOUT", "Remove the credentials for a registry", shortcuts=("logout",)),
            "ls": Subcommand("registry:LS", "List the stored credentials", aliases=("list",)),
        },
    ),
    "network": CommandGroup(
        "Manage networks",
        {
            "ls": Subcommand("network:LS", "List networks", aliases=("list",)),
            "create": Subcommand("network:CREATE", "Create a network"),
            "connect": Subcommand("task.connect:CONNECT", "Connect a container or service to a network"),
            "disconnect": Subcommand("task.connect:DISCONNECT", "Disconnect a container or service from a network"),
            "inspect": Subcommand("inspect:NETWORK", "Show details of networks"),
            "prune": Subcommand("network:PRUNE", "Remove unused networks"),
            "rm": Subcommand("network:RM", "Remove networks", aliases=("remove",)),
        },
    ),
    "route": CommandGroup(
        "Show the HTTPS routes of services",
        {
            "ls": Subcommand("route:LS", "List routes and their certificates", aliases=("list",)),
            "ca": Subcommand("route:CA", "Print the root certificate of the local CA, for clients to trust"),
        },
    ),
    "dns-zone": CommandGroup(
        "Manage the DNS zones used to get certificates by DNS-01 challenge",
        {
            "create": Subcommand("dns_zone:CREATE", "Add a DNS zone with its provider", aliases=("add",)),
            "update": Subcommand("dns_zone:UPDATE", "Change the credentials, provider or resolvers of a DNS zone"),
            "ls": Subcommand("dns_zone:LS", "List DNS zones", aliases=("list",)),
            "rm": Subcommand("dns_zone:RM", "Remove a DNS zone and its credentials", aliases=("remove",)),
        },
    ),
    "env": CommandGroup(
        "Manage a stack's stored variables, which fill ${NAME} in its file",
        {
            "set": Subcommand("env:SET", "Store variables with a stack, and deploy the change"),
            "ls": Subcommand("env:LS", "List the variables of a stack, without their values", aliases=("list",)),
            "rm": Subcommand("env:RM", "Remove stored variables, and deploy the change", aliases=("remove", "unset")),
        },
    ),
    "secret": CommandGroup(
        "Manage secrets",
        {
            "ls": Subcommand("secret_config:LS", "List secrets", aliases=("list",)),
            "inspect": Subcommand("inspect:BY_NAME", "Show secrets without their data"),
            "create": Subcommand("secret_config:CREATE", "Create a secret"),
            "rm": Subcommand("secret_config:RM", "Remove secrets", aliases=("remove",)),
        },
    ),
    "config": CommandGroup(
        "Manage configs",
        {
            "ls": Subcommand("secret_config:LS", "List configs", aliases=("list",)),
            "inspect": Subcommand("inspect:BY_NAME", "Show configs with their data"),
            "create": Subcommand("secret_config:CREATE", "Create a config"),
            "rm": Subcommand("secret_config:RM", "Remove configs", aliases=("remove",)),
        },
    ),
    "volume": CommandGroup(
        "Manage volumes",
        {
            "create": Subcommand("volume:CREATE", "Create a volume"),
            "export": Subcommand("volume_transfer:EXPORT", "Write a volume to a tar archive"),
            "import": Subcommand("volume_transfer:IMPORT", "Create or restore a volume from a tar archive"),
            "move": Subcommand("volume_transfer:MOVE", "Move a volume, and the tasks that mount it, to another node"),
            "restore": Subcommand("volume_transfer:RESTORE", "Restore a volume from a backup"),
            "failover": Subcommand(
                "volume_transfer:FAILOVER", "Switch a volume, and the tasks that mount it, to its standby"
            ),
            "inspect": Subcommand("inspect:VOLUME", "Show details of volumes"),
            "prune": Subcommand("volume:PRUNE", "Remove unused volumes and their data"),
            "ls": Subcommand("volume:LS", "List volumes", aliases=("list",)),
            "rm": Subcommand("volume:RM", "Remove volumes and their data", aliases=("remove",)),
        },
    ),
    "operation": CommandGroup(
        "Follow and cancel moves, restores, failovers and backups",
        {
            "ls": Subcommand("operation:LS", "List running operations", aliases=("list",)),
            "wait": Subcommand("operation:WAIT", "Show an operation's progress until it ends"),
            "cancel": Subcommand("operation:CANCEL", "Cancel operations, and leave their volumes as they were"),
        },
    ),
    "backup": CommandGroup(
        "Manage backups of volumes and the cluster",
        {
            "ls": Subcommand("backup:LS", "List the latest backups, or all backups of one volume", aliases=("list",)),
            "run": Subcommand("backup:RUN", "Back up volumes, images and the cluster state now"),
            "save": Subcommand("cluster.recovery:SAVE", "Save the cluster state to a file"),
            "key": Subcommand("backup:KEY", "Print the recovery key, which decrypts the backups at the target"),
            "check": Subcommand("backup:CHECK", "Read and verify the backups at the target"),
            "resume": Subcommand("backup:RESUME", "Resume backups and schedules after a restore of the cluster"),
        },
    ),
    "backup target": CommandGroup(
        "Manage where backups are stored",
        {
            "set": Subcommand("backup:SET_TARGET", "Set the backup target, or replace its credentials"),
            "show": Subcommand("backup:SHOW_TARGET", "Print the URL of the backup target"),
            "rm": Subcommand(
                "backup:REMOVE_TARGET",
                "Remove the target and the recovery key from the cluster, but keep the backups",
                aliases=("remove",),
            ),
        },
        default="show",
    ),
    "team": CommandGroup(
        "Manage teams and what their stacks may use",
        {
            "create": Subcommand("team:CREATE", "Create a team"),
            "update": Subcommand("team:UPDATE", "Change the permissions and the quota of a team"),
            "ls": Subcommand("team:LS", "List teams and the usage of their quotas", aliases=("list",)),
            "inspect": Subcommand("team:INSPECT", "Show the permissions and the quota of teams"),
            "rm": Subcommand("team:RM", "Remove teams", aliases=("remove",)),
        },
    ),
    "notify": CommandGroup(
        "Manage notifications about problems",
        {
            "create": Subcommand(
                "notify:CREATE", "Add a receiver, which is notified when a problem appears or clears", aliases=("add",)
            ),
            "ls": Subcommand("notify:LS", "List receivers and their last delivery", aliases=("list",)),
            "rm": Subcommand("notify:RM", "Remove receivers", aliases=("remove",)),
            "test": Subcommand("notify:TEST", "Send a test message"),
        },
    ),
    "cluster": CommandGroup(
        "Manage the cluster (alias: swarm)",
        {
            "init": Subcommand("cluster.init:INIT", "Create a cluster on this host, or on other hosts through ssh"),
            "join": Subcommand("cluster.lifecycle:JOIN", "Join a cluster"),
            "info": Subcommand("cluster.lifecycle:INFO", "Show the state of the cluster", shortcuts=("info",)),
            "update": Subcommand("cluster.update:UPDATE", "Change cluster-wide settings"),
            "leave": Subcommand("cluster.lifecycle:LEAVE", "Leave the cluster, and delete this node's service logs"),
            "token": Subcommand(
                "cluster.trust:TOKEN", "Show or rotate a join token (alias: join-token)", aliases=("join-token",)
            ),
            "ca": Subcommand("cluster.trust:CA", "Show or rotate the root certificate"),
            "restore": Subcommand("cluster.recovery:RESTORE", "Restore a cluster from a backup"),
            "recover": Subcommand(
                "cluster.recovery:RECOVER", "Recover from the permanent loss of most managers (not on etcd)"
            ),
            "migrate": Subcommand(
                "cluster.migrate:MIGRATE", "Move the cluster state to etcd, or back to the embedded datastore"
            ),
            "unlock": Subcommand("cluster.recovery:UNLOCK", "Unlock the manager on this node"),
            "unlock-key": Subcommand("cluster.unlock_key:UNLOCK_KEY", "Show or rotate the unlock key"),
        },
        aliases=("swarm",),
    ),
    "user": CommandGroup(
        "Manage the users who connect with a certificate",
        {
            "create": Subcommand("user:CREATE", "Create a user, and write their context file", aliases=("add",)),
            "renew": Subcommand(
                "user:RENEW", "Issue another certificate to a user, or change their role or team", aliases=("update",)
            ),
            "ls": Subcommand("user:LS", "List users", aliases=("list",)),
            "rm": Subcommand("user:RM", "Remove users and end their connections", aliases=("remove",)),
        },
    ),
    "context": CommandGroup(
        "Manage connections to clusters",
        {
            "ls": Subcommand("context:LS", "List contexts", aliases=("list",)),
            "use": Subcommand("context:USE", "Set the current context"),
            "import": Subcommand("context:IMPORT", "Import a context from a file"),
            "export": Subcommand("context:EXPORT", "Export a context to a file"),
            "docker-env": Subcommand(
                "context:DOCKER_ENV", "Set up the docker command for a context, and print its environment variables"
            ),
            "create": Subcommand("context:CREATE", "Create a context for an ssh host, or from certificate files"),
            "inspect": Subcommand("context:INSPECT", "Show details of contexts"),
            "rm": Subcommand("context:RM", "Remove contexts", aliases=("remove",)),
        },
    ),
    "doctor": CommandGroup(
        "Diagnose problems",
        {
            "all": Subcommand("doctor:ALL", "Run all checks that apply to the cluster", hidden=True),
            "etcd": Subcommand("doctor:ETCD", "Check etcd's members, latency, space and client certificates"),
            "network": Subcommand("doctor:NETWORK", "Test the network between nodes"),
        },
        default="all",
    ),
    "system": CommandGroup(
        "Show problems, events, versions and disk usage",
        {
            "status": Subcommand("status:STATUS", "Show what needs attention, and why", shortcuts=("status",)),
            "explain": Subcommand(
                "status:EXPLAIN", "Explain the state of a service, task, node or stack", shortcuts=("explain",)
            ),
            "df": Subcommand("image.disk:DF", "Show disk usage on the nodes"),
            "dial-stdio": Subcommand("context:DIAL_STDIO", "Serve a client that comes through ssh", hidden=True),
            "events": Subcommand("events:EVENTS", "Show past and new events, or the audit log", shortcuts=("events",)),
            "inspect": Subcommand("inspect:ANY", "Show details of any object", shortcuts=("inspect",)),
            "prune": Subcommand("image.disk:PRUNE", "Remove unused images and the build cache"),
            "ui": Subcommand("ui:UI", "Open the cluster's web UI", shortcuts=("ui",)),
            "version": Subcommand(
                "version:SHOW_VERSION", "Show the versions of the client and the cluster", shortcuts=("version",)
            ),
        },
    ),
    "playground": CommandGroup(
        "Run a test cluster on this machine",
        {
            "up": Subcommand("playground:UP", "Create a playground and wait until its cluster is ready"),
            "add": Subcommand("playground:ADD", "Add a worker to a playground"),
            "down": Subcommand("playground:DOWN", "Remove a playground and all its data, even if it is broken"),
            "status": Subcommand("playground:STATUS", "Show a playground's nodes and injected faults"),
            "env": Subcommand("playground:ENV", "Print shell commands that point orch and docker at a working manager"),
            "kill": Subcommand(
                "playground:KILL", "Simulate a power failure on a node, or send a signal to one of its processes"
            ),
            "disk": Subcommand("playground:DISK", "Break or heal a node's disk while the node stays up"),
            "start": Subcommand("playground:START", "Restart nodes or daemons that were killed"),
            "exec": Subcommand("playground:EXEC", "Run a command on a node"),
            "partition": Subcommand(
                "playground:PARTITION", "Drop traffic between nodes, replacing any previous partition"
            ),
            "delay": Subcommand("playground:DELAY", "Delay packets to and from nodes"),
            "heal": Subcommand("playground:HEAL", "Remove all partitions and delays"),
        },
    ),
    "completion": CommandGroup(
        "Print shell completion scripts",
        {
            "bash": Subcommand("completion.scripts:BASH", "Print the completion script for bash"),
            "zsh": Subcommand("completion.scripts:ZSH", "Print the completion script for zsh"),
            "fish": Subcommand("completion.scripts:FISH", "Print the completion script for fish"),
            "names": Subcommand("completion.names:NAMES", "List names for the completion scripts", hidden=True),
        },
    ),
}
