"""The assignments that nodes receive, and the reports that the dispatcher accepts from them."""

from orch_manager.clock import IdSource
from orch_manager.dispatcher import task_statuses
from orch_manager.dispatcher.assignments import concerns_agent, split_into_messages
from orch_manager.dispatcher.data_paths import conflict_reason
from orch_manager.dispatcher.heartbeat_deadlines import Liveness
from orch_manager.state import task_states
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ids import ID_LENGTH, successor_id
from orch_proto.dispatcher_pb2 import AssignmentChange, StatusBatch, TaskStatusUpdate
from orch_proto.objects_pb2 import Config, Network, Node, NodeState, Secret, Service, Stack, Task
from orch_proto.types_pb2 import PublishMode
from support.followers import Follower, describe
from support.simulation.costs import lines_run


def world() -> State:
    """Returns two services, each with its own network, secret, task and node."""
    state = State()
    stack = Stack(id="stack")
    stack.annotations.name = "shop"
    state.put(stack)
    for name, net, node_id in (("web", "front", "a"), ("db", "back", "b")):
        node = Node(id=node_id)
        node.status.state = NodeState.NODE_STATE_READY
        state.put(node)
        network = Network(id=net)
        network.spec.internal = net == "back"
        state.put(network)
        state.put(Secret(id=f"{name}-key"))
        service = Service(id=name, stack_id="stack")
        service.spec.annotations.name = f"shop_{name}"
        service.spec.task.networks.add(target=net, aliases=["also"])
        service.endpoint.virtual_ips.add(network_id=net, address="10.0.0.2")
        state.put(service)
        state.put(running(name, net, node_id))
    return state


def running(name: str, net: str, node_id: str) -> Task:
    task = Task(id=f"{name}-1", service_id=name, slot=1, node_id=node_id, desired_state=task_states.RUNNING)
    task.service_name = f"shop_{name}"
    task.status.state = task_states.RUNNING
    task.networks.add(network_id=net, addresses=["10.0.0.5/24"])
    task.spec.container.secrets.add(secret_id=f"{name}-key")
    return task


def summarize(node: Follower) -> set[tuple[int, str, str]]:
    """Delivers the next set, and returns the action, kind and ID of each change."""
    delta = node.deliver()
    found = {(1, "service", key) for key in delta.services} | {(2, "service", key) for key in delta.services_removed}
    for change in node.changes:
        kind = change.assignment.WhichOneof("item")
        assert kind is not None
        found.add((change.action, kind, getattr(change.assignment, kind).id))
    return found


def test_node_receives_only_what_it_needs() -> None:
    """A node never sees another node's secret, network or service, and loses its own when the task exits."""
    state = world()
    node = Follower("a", state)
    assert summarize(node) == {
        (1, "task", "web-1"),
        (1, "network", "front"),
        (1, "secret", "web-key"),
        (1, "service", "web"),
    }
    assert node.session.take() == []
    old = state.get(Task, "web-1")
    assert old is not None
    ended = running("web", "front", "a")
    ended.status.state = task_states.FAILED
    state.put(ended)
    assert concerns_agent(old, ended)
    node.session.task_changed("web-1")
    assert summarize(node) == {(2, "network", "front"), (2, "secret", "web-key"), (2, "service", "web")}
    state.remove(Task, "web-1")
    assert concerns_agent(ended, None)
    node.session.task_changed("web-1")
    assert summarize(node) == {(2, "task", "web-1")}


def test_status_is_not_echoed() -> None:
    """A status change is not sent back to its node, but a change of desired state is sent."""
    state = world()
    node = Follower("a", state)
    node.deliver()
    old, new = state.get(Task, "web-1"), running("web", "front", "a")
    new.status.message = "healthy"
    assert not concerns_agent(old, new)
    new.desired_state = task_states.SHUTDOWN
    state.put(new)
    assert concerns_agent(old, new)
    node.session.task_changed("web-1")
    assert summarize(node) == {(1, "task", "web-1")}


def test_published_services_are_known_everywhere() -> None:
    """A node receives the backends of a published service even if it runs none of its tasks."""
    state = world()
    published = Service()
    published.CopyFrom(state.get(Service, "web") or Service())
    published.endpoint.ports.add(target_port=80, published_port=8080)
    state.put(published)
    node = Follower("b", state)
    services = {item for item in summarize(node) if item[1] == "service"}
    assert services == {(1, "service", "web"), (1, "service", "db")}
    description = describe(state, state.get(Service, "web"))
    assert description.ingress_network_id == "front"
    assert [endpoint.address for endpoint in description.networks[0].endpoints] == ["10.0.0.5"]
    assert list(description.networks[0].aliases) == ["web", "also"]


def test_only_healthy_live_tasks_get_traffic() -> None:
    """A task joins the load balancer once it is healthy, and leaves before it stops."""
    for state_now, desired in (
        (task_states.STARTING, task_states.RUNNING),
        (task_states.RUNNING, task_states.SHUTDOWN),
    ):
        state = world()
        task = running("web", "front", "a")
        task.status.state, task.desired_state = state_now, desired
        state.put(task)
        description = describe(state, state.get(Service, "web"))
        assert not description.networks[0].endpoints


def test_every_node_has_the_network_of_a_published_port() -> None:
    """Every node has the network of an ingress port for as long as it is published. Host mode needs none."""
    state = world()
    network = Network(id="front")
    network.ipam.pools.add(subnet="10.0.0.0/24", gateway="10.0.0.1")
    state.put(network)
    node = Follower("b", state)
    assert (1, "network", "front") not in summarize(node)
    for mode, expected in ((PublishMode.PUBLISH_MODE_INGRESS, 1), (PublishMode.PUBLISH_MODE_HOST, 2)):
        published = Service()
        published.CopyFrom(state.get(Service, "web") or Service())
        del published.endpoint.ports[:]
        published.endpoint.ports.add(target_port=80, published_port=8080, mode=mode)
        state.put(published)
        node.feed.service_changed("web")
        assert (expected, "network", "front") in summarize(node)


def test_ingress_network_follows_tasks() -> None:
    """After a network is added, published ports use the old one until the tasks are replaced."""
    state = world()
    state.put(Network(id="new"))
    before_update = state.get(Service, "web")
    assert before_update is not None
    service = Service.FromString(before_update.SerializeToString())
    service.endpoint.ports.add(target_port=80, published_port=8080)
    service.spec.task.ClearField("networks")
    for item in ("new", "front"):
        service.spec.task.networks.add(target=item)
    state.put(service)
    description = describe(state, state.get(Service, "web"))
    assert description.ingress_network_id == "front"
    replaced = running("web", "front", "a")
    replaced.networks.add(network_id="new", addresses=["10.0.9.5/24"])
    state.put(replaced)
    description = describe(state, state.get(Service, "web"))
    assert description.ingress_network_id == "new"


def test_routes_cover_unfinished_tasks() -> None:
    """A task without traffic is routable until it has finished. If its node is down, each node decides by pings."""
    for state_now, node_state, expected in (
        (task_states.STARTING, NodeState.NODE_STATE_READY, ["192.0.2.1"]),
        (task_states.SHUTDOWN, NodeState.NODE_STATE_READY, []),
        (task_states.RUNNING, NodeState.NODE_STATE_DOWN, ["192.0.2.1"]),
    ):
        state = world()
        task = running("web", "front", "a")
        task.status.state = state_now
        state.put(task)
        node = Node(id="a")
        node.status.state = node_state
        node.description.data_path_address = "192.0.2.1"
        state.put(node)
        description = describe(state, state.get(Service, "web"))
        assert [item.data_path_address for item in description.networks[0].silent] == expected


def test_former_network_stays_until_last_task_exits() -> None:
    """On a network that the service has left, names resolve to old tasks. Ports reach them until new ones run."""
    state = world()
    state.put(Network(id="side"))
    moved = Service()
    moved.CopyFrom(state.get(Service, "web") or Service())
    del moved.spec.task.networks[:]
    del moved.endpoint.virtual_ips[:]
    moved.spec.task.networks.add(target="side")
    moved.endpoint.ports.add(target_port=80, published_port=8080)
    state.put(moved)
    replacement = running("web", "side", "b")
    replacement.id = "web-2"
    for state_now, ingress in ((task_states.STARTING, "front"), (task_states.RUNNING, "side")):
        replacement.status.state = state_now
        state.put(replacement)
        description = describe(state, state.get(Service, "web"))
        assert description.ingress_network_id == ingress
        side, front = description.networks
        assert (side.network_id, front.network_id) == ("side", "front")
        assert [endpoint.task_id for endpoint in front.endpoints] == ["web-1"]
        assert (front.virtual_ip, list(front.aliases)) == ("", ["web"])
    old = running("web", "front", "a")
    old.status.state = task_states.SHUTDOWN
    state.put(old)
    description = describe(state, state.get(Service, "web"))
    assert [on_network.network_id for on_network in description.networks] == ["side"]


def test_large_sets_are_split() -> None:
    """A message holds at most 100 changes and about 2 MiB. All but the last have `more` set."""
    changes = [AssignmentChange(action=1) for _ in range(250)]
    for change in changes:
        change.assignment.config.CopyFrom(Config(id="x"))
    parts = [message.assignments for message in split_into_messages(changes, [])]
    assert [(len(part.changes), part.more) for part in parts] == [(100, True), (100, True), (50, False)]
    for change in changes:
        change.assignment.config.spec.data = bytes(900_000)
    parts = [message.assignments for message in split_into_messages(changes[:5], [bytes(900_000)] * 2)]
    assert [(len(part.changes), len(part.endpoint_batches)) for part in parts] == [(2, 0), (2, 0), (1, 1), (0, 1)]
    assert len(split_into_messages([], [])) == 1


def test_invalid_statuses_are_dropped() -> None:
    """Statuses for another node's tasks, earlier states and second terminal states are dropped with a reason."""
    task = running("web", "front", "a")

    def reason(state: int, node_id: str = "a", known: Task | None = task) -> str:
        update = TaskStatusUpdate(task_id="web-1")
        update.status.state = state  # type: ignore[assignment]  # an enum's number
        return task_statuses.drop_reason(known, update, node_id)

    assert reason(704) == ""
    assert reason(512) == ""
    assert reason(448) == "stale status"
    assert reason(704, "b") == "another node's task"
    assert reason(704, known=None) == "unknown task"
    assert reason(64) == "invalid state"
    task.status.state = task_states.COMPLETE
    assert reason(704) == "task already finished"


def test_heartbeat_deadlines() -> None:
    """A node is reported overdue once, after three silent periods or six after an election."""
    liveness = Liveness(IdSource())
    liveness.expect_first_heartbeats(["a"], 0.0)
    liveness.record_heartbeat("b", 0.0)
    assert liveness.overdue(14.9) == []
    assert liveness.overdue(15.0) == ["b"]
    assert liveness.overdue(29.9) == []
    liveness.record_heartbeat("a", 29.9)
    assert liveness.overdue(44.8) == []
    assert liveness.overdue(44.9) == ["a"]
    assert not liveness.expects("a")
    assert 4_400 <= liveness.next_period_ms(45.0) <= 5_600


def test_suspended_leader_extends_deadlines() -> None:
    """After the leader was suspended, every node gets another full grace period."""
    liveness = Liveness(IdSource())
    liveness.record_heartbeat("a", 0.0)
    liveness.record_heartbeat("b", 4.0)
    assert liveness.overdue(60.0) == []
    liveness.record_heartbeat("b", 61.0)
    assert liveness.overdue(75.0) == ["a"]
    assert liveness.overdue(76.0) == ["b"]


def test_overdue_node_is_retried() -> None:
    """If marking a node down fails, it is reported again a period later unless a heartbeat arrives."""
    liveness = Liveness(IdSource())
    liveness.record_heartbeat("a", 0.0)
    assert liveness.overdue(15.0) == ["a"]
    liveness.try_again("a", 16.0)
    assert liveness.overdue(21.0) == ["a"]
    liveness.record_heartbeat("a", 22.0)
    liveness.try_again("a", 22.0)
    assert liveness.overdue(30.0) == []


def test_a_task_on_a_node_that_is_down_gets_no_traffic() -> None:
    """Its service is balanced over the tasks that can be reached."""
    state = world()
    node = Node(id="a")
    node.status.state = NodeState.NODE_STATE_DOWN
    state.put(node)
    description = describe(state, state.get(Service, "web"))
    assert not description.networks[0].endpoints


# ---- replacements created by agents ----------------------------------------------------------------

OLD_ID = "w" * ID_LENGTH
NEW_ID = successor_id(OLD_ID)


def batch_of(*created: tuple[str, str], ended: tuple[str, ...] = ()) -> StatusBatch:
    """Builds a report from (new, old) replacement pairs and the final statuses of the old tasks."""
    batch = StatusBatch()
    for task_id, replaces in created:
        batch.replacements.add(task_id=task_id, replaces=replaces, desired_state=task_states.RUNNING, restart_count=1)
        batch.updates.add(task_id=task_id).status.state = (
            task_states.FAILED if task_id in ended else task_states.RUNNING
        )
    for task_id in ended:
        if task_id not in [item[0] for item in created]:
            batch.updates.add(task_id=task_id).status.state = task_states.FAILED
    return batch


def old_task() -> Task:
    """Returns the task of the service web, with an ID from which others can be derived."""
    task = running("web", "front", "a")
    task.id = OLD_ID
    return task


def offline_world() -> State:
    state = world()
    state.remove(Task, "web-1")
    state.put(old_task())
    return state


def taken(transaction: Transaction, batch: StatusBatch, node_id: str = "a") -> task_statuses.ReportResult:
    return task_statuses.apply_report(
        transaction, node_id=node_id, replacements=batch.replacements, updates=batch.updates
    )


def transaction_on(state: State) -> Transaction:
    return Transaction(PendingState(state), 1_000)


def test_replacement_inherits_slot_and_address() -> None:
    """An adopted replacement takes over the old task's slot and address, and the old task is shut down."""
    transaction = transaction_on(offline_world())
    assert taken(transaction, batch_of((NEW_ID, OLD_ID), ended=(OLD_ID,))) == task_statuses.ReportResult()
    old, created = transaction.get(Task, OLD_ID), transaction.get(Task, NEW_ID)
    assert old is not None
    assert created is not None
    assert (old.status.state, old.desired_state) == (task_states.FAILED, task_states.SHUTDOWN)
    assert (created.status.state, created.desired_state, created.slot) == (task_states.RUNNING, task_states.RUNNING, 1)
    assert (created.networks, created.replaces, created.restart_count) == (old.networks, OLD_ID, 1)
    written = [change.object.task.id for change in transaction.changes.changes]
    assert written.index(OLD_ID) < written.index(NEW_ID), "the address is free before it is taken"


def test_replacement_chain_is_idempotent() -> None:
    """A chain of replacements is recorded in full, and reporting it again changes nothing."""
    transaction = transaction_on(offline_world())
    first, second = NEW_ID, successor_id(NEW_ID)
    batch = batch_of((first, OLD_ID), (second, first), ended=(OLD_ID, first))
    for _ in range(2):
        assert taken(transaction, batch).refused == []
    found = {task.id: task for task in transaction.find(Task, service_id="web")}
    assert {task_id: task.status.state for task_id, task in found.items()} == {
        OLD_ID: task_states.FAILED,
        first: task_states.FAILED,
        second: task_states.RUNNING,
    }
    assert [task_id for task_id, task in found.items() if task_states.should_run(task)] == [second]


def test_invalid_replacements_are_rejected() -> None:
    """Adoption fails for a reassigned slot, a foreign or running task, a removed service or a used ID."""

    def refused(batch: StatusBatch, state: State, node_id: str = "a") -> str:
        transaction = transaction_on(state)
        outcome = taken(transaction, batch, node_id)
        assert outcome.refused == [item.task_id for item in batch.replacements]
        return next(iter(outcome.dropped))

    batch = batch_of((NEW_ID, OLD_ID), ended=(OLD_ID,))
    replaced = offline_world()
    old = old_task()
    old.desired_state = task_states.SHUTDOWN
    replaced.put(old)
    assert "slot was removed" in refused(batch, replaced)
    rival = running("web", "front", "b")
    rival.id = "rival"
    del rival.networks[:]
    replaced.put(rival)
    assert "given to another" in refused(batch, replaced)
    rival = running("web", "front", "b")
    rival.id, rival.status.state = "rival", task_states.STARTING
    replaced.put(rival)
    with lines_run() as lines:  # a task that is only now reported as ended has kept its address
        taken(transaction_on(replaced), batch, "a")
    assert not [name for name in lines if name.endswith(".all")]
    old = old_task()
    old.desired_state, old.status.state = task_states.SHUTDOWN, task_states.FAILED
    replaced.put(old)
    assert "address was given" in refused(batch, replaced)
    transaction = transaction_on(offline_world())
    outcome = taken(transaction, batch, "b")
    assert outcome.refused == [NEW_ID]
    assert outcome.dropped["replacement: the replaced task is not on this node"] == 1
    assert "has not finished" in refused(batch_of((NEW_ID, OLD_ID)), offline_world())
    going = offline_world()
    service = Service(id="web", pending_delete=True)
    going.put(service)
    assert "service is gone" in refused(batch, going)
    assert "invalid or in use" in refused(batch_of(("n" * ID_LENGTH, OLD_ID), ended=(OLD_ID,)), offline_world())
    in_use = offline_world()
    in_use.put(Task(id=NEW_ID, node_id="b"))
    assert "invalid or in use" in refused(batch, in_use)


def test_rejected_replacement_is_unassigned() -> None:
    """The agent receives a removal for a rejected replacement, even in a complete set."""
    state = offline_world()
    node = Follower("a", state)
    node.session.refuse(NEW_ID)
    assert (2, "task", NEW_ID) in summarize(node)
    node.session.refuse(NEW_ID)
    assert summarize(node) == {(2, "task", NEW_ID)}


def test_running_replacement_wins() -> None:
    """A node's running replacement wins over the leader's pending one."""
    state = offline_world()
    old, rival = (
        old_task(),
        Task(id="rival", service_id="web", slot=1, desired_state=task_states.READY),
    )
    old.desired_state, old.status.state = task_states.SHUTDOWN, task_states.FAILED
    rival.status.state = task_states.PENDING
    state.put(old)
    state.put(rival)
    transaction = transaction_on(state)
    assert taken(transaction, batch_of((NEW_ID, OLD_ID), ended=(OLD_ID,))).refused == []
    desired = [task.id for task in transaction.find(Task, service_id="web") if task_states.should_run(task)]
    assert desired == [NEW_ID]


def test_a_data_path_address_belongs_to_the_node_that_is_up() -> None:
    """A conflict names the owner of the address. A replacement host can take it once the owner is down."""
    state = State()
    for name in ("old", "new"):
        node = Node(id=name)
        node.description.hostname = f"{name}-host"
        node.description.data_path_address = "192.0.2.1"
        node.status.state = NodeState.NODE_STATE_READY if name == "old" else NodeState.NODE_STATE_UNKNOWN
        state.put(node)
    assert conflict_reason(state, "new", "192.0.2.1") == "its data-path address 192.0.2.1 belongs to node old-host"
    assert not conflict_reason(state, "old", "192.0.2.1")
    assert not conflict_reason(state, "new", "192.0.2.2")
    gone = Node(id="old")
    gone.description.data_path_address = "192.0.2.1"
    gone.status.state = NodeState.NODE_STATE_DOWN
    state.put(gone)
    assert not conflict_reason(state, "new", "192.0.2.1")


def test_a_worker_cannot_take_the_data_path_address_of_a_node_that_is_down() -> None:
    """Only a host that connects from the old node's address replaces it, however the address is spelled."""
    state, old = State(), Node(id="old")
    old.description.data_path_address = "192.0.2.1"
    old.status.state, old.status.address = NodeState.NODE_STATE_DOWN, "198.51.100.1"
    state.put(old)
    for spelling in ("192.0.2.1", "::ffff:c000:201"):
        assert conflict_reason(state, "new", spelling, "192.0.2.9")
    for source in ("192.0.2.1", "198.51.100.1"):
        assert not conflict_reason(state, "new", "192.0.2.1", source)
