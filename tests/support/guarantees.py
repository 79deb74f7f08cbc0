"""The guarantees that CI checks on real clusters.

A test names the guarantee that it checks with ``@pytest.mark.guarantee("no acknowledged write is lost")``.
``tools/guarantees_page.py`` generates the page of guarantees from those markers and from this table.
"""

#: The full statement of each guarantee, by the name that markers use.
GUARANTEES = {
    "Compose files and Docker tools work": "Compose files and Docker's own tools work with a cluster.",
    "Compose projects behave the same": (
        "A Compose project behaves as it does under Docker Compose, or the plan says where it does not."
    ),
    "HTTPS is automatic": "A route gets a certificate, which is renewed without losing a request.",
    "releases lose no request": "A rolling update or a drain of a stateless web service loses no request.",
    "volumes keep their data": "A volume outlives its tasks, and can move with them to another node.",
    "volumes are backed up": "A volume with a backup policy is backed up consistently, and can be restored.",
    "a volume can have a standby": "Any volume can be replicated to a standby on another node.",
    "the cluster heals itself": (
        "Failed tasks are restarted, the tasks of a lost node move, and a lost leader is replaced."
    ),
    "problems are reported": "The status, events, notifications and metrics say what is wrong.",
    "jobs, builds and teams are built in": "Jobs, autoscaling, image builds and teams need no add-ons.",
    "no acknowledged write is lost": (
        "An acknowledged write survives power loss and the loss of any minority of managers."
    ),
    "reads and writes are linearizable": (
        "Reads and writes are linearizable. A timeout means that the outcome is unknown."
    ),
    "only one leader acts": "Only one leader acts: writes carry its term, and agents refuse an older one.",
    "a slot runs once": "A slot runs once, except in start-first updates and partitions.",
    "containers run without managers": (
        "Containers and restart policies keep working while no manager is reachable, except for the tasks that "
        "automatic failover fences."
    ),
    "the cluster converges after a crash": (
        "After any process is killed or any node loses power, the cluster converges and leaks nothing."
    ),
    "everything has a limit": (
        "Every queue, retry, wait, buffer and message has a limit. Reaching it gives an error that names it. "
        "The exception is a command that starts a manager: it waits for as long as that process is alive."
    ),
    "an overload ends only its own requests": (
        "One caller's overload ends that caller's requests. No long-lived process outgrows its budget of memory, and "
        "other callers are still served."
    ),
    "nothing is accepted silently": "Nothing is accepted silently. Success is only reported for what runs.",
    "access control cannot be bypassed": (
        "No call bypasses a role, and a node opens nothing to its neighbours that was not published."
    ),
    "Docker images run": (
        "An image that runs under Docker runs under orch, or the error names the privilege that it lacks."
    ),
    "no task gets stale data": (
        "No task silently gets an empty or stale copy of a volume, and nothing is deleted that a container or a "
        "rollback needs."
    ),
    "nothing grows with time": "Nothing grows with the number of operations or with time.",
    "nothing stalls the leader": "No stored object and no request can stop or stall the leader.",
    "the stable revision keeps serving": "The stable revision keeps serving, and a release that fails is rolled back.",
    "the status is true": (
        "`orch status` reports failing tasks and routes, full disks, lost nodes, a lost quorum and failed backups."
    ),
    "the newest data is never deleted implicitly": (
        "A copy that may have the newest data is deleted only by a command that names it."
    ),
    "access rules fail closed": (
        "A host with access rules is closed from its first request on, and no rollback, restart or upgrade opens it."
    ),
    "a slow link cuts no request": "A slow link between nodes cuts no open request.",
    "failover has no split brain": (
        "A volume fails over automatically only after the tasks on its old node have stopped answering."
    ),
    "etcd works as the datastore": "A cluster also runs on etcd, and migrates between datastores.",
    "upgrades keep containers running": (
        "Containers keep running through an upgrade from the previous feature release. Every release's state opens."
    ),
    "client addresses cannot be forged": (
        "Behind a balancer or a tunnel, tasks see the client's address, and nobody else can forge it."
    ),
    "orch works beside Docker and behind a firewall": (
        "orch works beside Docker and behind a firewall. If a port is closed, it shows the command that opens it."
    ),
    "a backup restores a cluster": "A backup restores a lost cluster.",
}
