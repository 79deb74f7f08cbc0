"""When the certificate rotation loop looks at the nodes."""

from collections import Counter

from orch_manager.ca.roots import start_rotation
from orch_manager.ca.rotation import CertificateRotation
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto.objects_pb2 import ISSUANCE_STATE_ROTATE, Cluster, Node, NodeCertificate, RootCa, Task
from orch_rpc.certificates import new_authority
from support.simulation.costs import assert_no_growth, lines_run


def test_certificates_are_checked_only_after_a_change() -> None:
    """The control loops step together. A step that another loop caused does not look at the nodes."""
    state, rotation, authority = State(), CertificateRotation(), new_authority("c", now_unix_ms=1_700_000_000_000)
    state.put(Cluster(id="c", root_ca=RootCa(certificate_pem=authority.certificate_pem, key_pem=authority.key_pem)))
    state.put(Node(id="n"))

    def staged() -> int:
        transaction = Transaction(PendingState(state), 0)
        rotation.step(transaction)
        return len(transaction.staged)

    assert staged() == 0
    rotation.observe(Node, "n", None, state.get(Node, "n"))
    assert staged() == 1


def test_a_full_transaction_does_not_stall_a_root_rotation() -> None:
    """No further change would cause another check, so the loop must remember its work."""
    state, rotation, authority = State(), CertificateRotation(), new_authority("c", now_unix_ms=1_700_000_000_000)
    root_ca = RootCa(certificate_pem=authority.certificate_pem, key_pem=authority.key_pem)
    root_ca.rotation.CopyFrom(start_rotation(root_ca, "c", 1_700_000_000_000))
    state.put(Cluster(id="c", root_ca=root_ca))
    rotation.reset(state)
    full, empty = Transaction(PendingState(state), 0), Transaction(PendingState(state), 0)
    while full.has_room():
        full.stage(Task(id=str(len(full.staged))))
    rotation.step(full)
    assert (Cluster, "c") not in full.staged
    rotation.step(empty)
    assert (Cluster, "c") in empty.staged


def test_a_root_rotation_ends_the_sessions_of_local_users() -> None:
    """They depend on no certificate, and a rotation is how a cluster gets rid of whoever has held a manager."""
    state, rotation, authority = State(), CertificateRotation(), new_authority("c", now_unix_ms=1_700_000_000_000)
    cluster = Cluster(id="c", root_ca=RootCa(certificate_pem=authority.certificate_pem, key_pem=authority.key_pem))
    cluster.root_ca.rotation.CopyFrom(start_rotation(cluster.root_ca, "c", 1_700_000_000_000))
    cluster.web_ui_sessions.add(user="local:root")
    cluster.web_ui_sessions.add(user="ann", serial="1")
    state.put(cluster)
    rotation.reset(state)
    rotation.step(transaction := Transaction(PendingState(state), 0))
    assert [each.user for each in (transaction.get(Cluster, "c") or cluster).web_ui_sessions] == ["ann"]


def change_during_a_rotation(nodes: int) -> Counter[str]:
    state, rotation, authority = State(), CertificateRotation(), new_authority("c", now_unix_ms=1_700_000_000_000)
    root_ca = RootCa(certificate_pem=authority.certificate_pem, key_pem=authority.key_pem)
    root_ca.rotation.CopyFrom(start_rotation(root_ca, "c", 1_700_000_000_000))
    state.put(Cluster(id="c", root_ca=root_ca))
    for number in range(nodes):
        state.put(Node(id=str(number), certificate=NodeCertificate(state=ISSUANCE_STATE_ROTATE)))
    rotation.reset(state)
    rotation.step(Transaction(PendingState(state), 0))

    def remove(number: int) -> bool:
        rotation.observe(Node, str(number), state.remove(Node, str(number)), None)
        rotation.step(transaction := Transaction(PendingState(state), 0))
        return (Cluster, "c") in transaction.staged

    with lines_run() as counts:
        assert not remove(0)
    assert [remove(number) for number in range(1, nodes)] == [False] * (nodes - 2) + [True]
    return counts


def test_a_rotation_looks_at_all_nodes_only_when_the_last_one_is_done() -> None:
    assert_no_growth(change_during_a_rotation(3), change_during_a_rotation(40))
