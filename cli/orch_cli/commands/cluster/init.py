"""``orch cluster init``: creates a cluster on this host, or of bare hosts through ssh."""

import argparse
import asyncio
import itertools
import os
import re
import sys
from asyncio.subprocess import DEVNULL
from contextlib import AsyncExitStack
from typing import Final

import orch
from orch_cli.commands.cluster.lifecycle import print_notes
from orch_cli.connection import print_notice
from orch_cli.errors import EXIT_OK, CliError, UsageError, warn
from orch_cli.handler import CommandHandler
from orch_cli.hosts import decisions
from orch_cli.hosts.addition import Addition
from orch_cli.hosts.facts import HostFacts, read_facts
from orch_cli.hosts.firewall import ask_for_openings, offer_through_ssh, open_agreed, remote_firewall
from orch_cli.hosts.packages import Packages, add_release_option, find_packages
from orch_cli.hosts.shell import RootShell, root_shell, ssh_command
from orch_cli.hosts.steps import refuse, report, succeeds, wait_until_ready
from orch_cli.options.datastore import add_datastore, datastore
from orch_cli.options.nodes import add_addresses, add_availability, addresses, parse_availability
from orch_cli.questions import add_yes_option
from orch_model.system_accounts import SOCKET_GROUP
from orch_proto.daemon_pb2 import InitClusterResponse
from orch_proto.specs_pb2 import ClusterSpec, NetworkDefaults
from orch_proto.version import VERSION
from orch_rpc.ssh_addresses import SSH_SCHEME
from orch_support.cancellation import TaskGroup

_DAEMON_START_S: Final = 8.0
#: The fewest managers that survive the loss of one. Two managers would stop when either of them is lost.
_MANAGERS: Final = 3
#: A script that adds the user of the ssh login to the group that may use orch's sockets, and prints that user's name.
_JOIN_GROUP: Final = f"""\
[ "${{SUDO_UID:-0}}" = 0 ] || id -nG "$SUDO_USER" | tr ' ' '\\n' | grep -qx {SOCKET_GROUP} ||
  {{ usermod -aG {SOCKET_GROUP} "$SUDO_USER" && echo "$SUDO_USER"; }}"""


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "destinations",
        metavar="[USER@]HOST[:PORT]",
        nargs="*",
        help="hosts to install orch on through ssh, instead of using this host; of three or more, the first three "
        "become managers, and otherwise only the first. Addresses and files in the options are the first host's",
    )
    add_release_option(parser)
    add_addresses(parser)
    parser.add_argument(
        "--data-path-port",
        type=int,
        default=0,
        metavar="PORT",
        help="UDP port for traffic between tasks (default: 4789)",
    )
    add_availability(parser)
    parser.add_argument(
        "--default-addr-pool",
        action="append",
        default=[],
        metavar="NETWORK",
        help="address pool from which subnets are allocated",
    )
    parser.add_argument(
        "--default-addr-pool-mask-length",
        type=int,
        default=0,
        metavar="BITS",
        help="prefix length of the allocated subnets",
    )
    parser.add_argument("--task-history-limit", type=int, metavar="COUNT", help="number of old tasks to keep per slot")
    add_datastore(parser)
    add_yes_option(parser, "opening ports in the firewalls of the hosts")


async def _run(arguments: argparse.Namespace) -> int:
    if arguments.destinations:
        await _init_through_ssh(arguments)
        return EXIT_OK
    if arguments.release:
        raise UsageError("cannot use --release", "it applies only to other hosts", "name them as USER@HOST")
    async with orch.connect_daemon(arguments.host, wait_s=_DAEMON_START_S, on_notice=print_notice) as daemon:
        response = await _create(daemon, arguments)
        print(f"Cluster {response.cluster_id} created; this node ({response.node_id}) is its manager.")
        print_notes(response.notes)
        sys.stdout.flush()
        await open_agreed(daemon, await ask_for_openings(daemon, yes=arguments.yes))
    if response.worker_join_command:
        print("\nTo install orch on more hosts and add them, run:\n\n    orch node add USER@HOST ...")
        print("\nTo survive the loss of any one host, add the first two with --role manager.")
        print(f"\nTo add a host that has orch already as a worker, run there:\n\n    {response.worker_join_command}\n")
    return EXIT_OK


async def _create(daemon: orch.Daemon, arguments: argparse.Namespace) -> InitClusterResponse:
    pools = [pool for text in arguments.default_addr_pool for pool in text.split(",")]
    network = NetworkDefaults(
        address_pools=pools,
        subnet_prefix_length=arguments.default_addr_pool_mask_length,
        data_path_port=arguments.data_path_port,
    )
    spec = ClusterSpec(network=network if network.ByteSize() else None)
    if arguments.task_history_limit is not None:
        spec.orchestration.task_history_limit = arguments.task_history_limit
    availability = parse_availability(arguments.availability)
    return await daemon.init(spec, availability=availability, datastore=datastore(arguments), **addresses(arguments))


async def _init_through_ssh(arguments: argparse.Namespace) -> None:
    """Installs orch on the hosts, creates a cluster on the first, joins the others, and saves a context.

    Steps that are already done are skipped, so it is safe to repeat.
    """
    destinations = list(dict.fromkeys(arguments.destinations))
    for destination in destinations:
        ssh_command(destination)  # Validate every ssh destination before logging in to any host.
    url = SSH_SCHEME + destinations[0].removeprefix(SSH_SCHEME)
    async with AsyncExitStack() as stack:
        packages = stack.enter_context(find_packages(arguments.release))
        shells = [await stack.enter_async_context(root_shell(destination)) for destination in destinations]
        first, *others = shells
        facts, *_ = await _check_and_install(shells, packages)

        await _admit_login_user(first)
        node_id = facts.daemon.node_id
        if facts.daemon.cluster_id:
            report(first, f"already in the cluster {facts.daemon.cluster_id}")
        else:
            async with orch.connect_daemon(url, on_notice=print_notice) as daemon:
                response = await _create(daemon, arguments)
            node_id = response.node_id
            for text in (f"created the cluster {response.cluster_id}", *response.notes):
                report(first, text)
        await offer_through_ssh(first, await remote_firewall(first), yes=arguments.yes)

        cluster = await stack.enter_async_context(orch.connect(url, on_notice=print_notice))
        await wait_until_ready(cluster, first, node_id)
        label = decisions.SSH_LABEL
        await cluster.nodes.edit(node_id, lambda spec: spec.annotations.labels.update({label: first.name}))
        report(first, f"{facts.hostname} is ready as a manager")
        context = _use_context(url, facts.hostname)

        tokens = await cluster.cluster.join_tokens()
        more_managers = _MANAGERS - 1 if len(shells) >= _MANAGERS else 0
        ready = [first.name]
        for role, group in (("manager", others[:more_managers]), ("worker", others[more_managers:])):
            ready += await Addition(cluster, packages, tokens, role, "active").add_all(group, yes=arguments.yes)
    if failed := [each for each in destinations if each not in ready]:
        advice = f"fix that, then repeat the command; the context {context} works already"
        raise CliError(f"the cluster was created without {', '.join(failed)}", "see the error above", advice)
    print(f"\nThe cluster is ready, and its context {context} is now the current one.")
    print("To deploy a Compose project, run in its directory:\n\n    orch deploy\n")


async def _check_and_install(shells: list[RootShell], packages: Packages) -> list[HostFacts]:
    """Installs orch on all hosts in parallel, unless one of them is unfit. Returns their facts from before."""
    hosts = [await read_facts(shell) for shell in shells]

    async def check(shell: RootShell, facts: HostFacts) -> None:
        refuse(f"cannot use {shell.name}", decisions.founding_refusals(facts, VERSION, hosts))
        await packages.prepare(facts)

    pairs = list(zip(shells, hosts, strict=True))
    checks = [await succeeds(check(*pair)) for pair in pairs]
    if not all(checks):
        raise CliError("no host was changed")
    async with TaskGroup() as group:
        installations = [
            group.create_task(succeeds(packages.install(shell, facts)))
            for shell, facts in pairs
            if facts.daemon.version != VERSION
        ]
    if not all(each.result() for each in installations):
        raise CliError("cannot create the cluster", "orch could not be installed on every host")
    return hosts


async def _admit_login_user(shell: RootShell) -> None:
    """Lets the user of an ssh login use orch's sockets without sudo, as a context needs."""
    if not (added := await shell.run(_JOIN_GROUP, f"add the user to the group {SOCKET_GROUP}")):
        return
    report(shell, f"added {added[-1]} to the group {SOCKET_GROUP}, which is equivalent to root access")
    # Only a new login has the group, so a connection that ssh shares (ControlMaster) must not be used again.
    program, *options, _shell = ssh_command(shell.name)
    stop = await asyncio.create_subprocess_exec(program, "-Ostop", *options, stdin=DEVNULL, stderr=DEVNULL)
    await stop.wait()


def _use_context(url: str, hostname: str) -> str:
    """Makes the context for an ssh address the current one, and returns its name. A new one is named after the host."""
    store = orch.ContextStore()
    name = next((each.name for each in store.load_intact() if each.ssh_url == url), "")
    if not name:
        stem = re.sub("[^A-Za-z0-9]+", "-", hostname.partition(".")[0]).strip("-")[:50] or "cluster"
        taken = {orch.DEFAULT_CONTEXT, *store.names()}
        name = stem
        for number in itertools.count(2):
            if name not in taken:
                break
            name = f"{stem}-{number}"
        store.save(orch.Context(name, (url,)))
    store.use(name)
    for variable in ("ORCH_HOST", "ORCH_CONTEXT"):
        if os.environ.get(variable):
            warn(f"{variable} overrides the current context; run: unset {variable}")
    return name


INIT: Final = CommandHandler(_configure, _run)
