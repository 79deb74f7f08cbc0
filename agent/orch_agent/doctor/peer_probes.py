"""Probes the other nodes of a network check: their hosts, their ports, and their placeholder tasks over the overlay."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from orch_agent.doctor import plan
from orch_agent.doctor.handshakes import Answer, Target, repeat_handshakes, tcp_handshakes
from orch_agent.doctor.namespaces import run_inside
from orch_agent.doctor.responder import PORT
from orch_agent.doctor.temporary_network import TemporaryNetwork
from orch_agent.network import probe_packets
from orch_agent.network.probe_packets import SMALL_BYTES, Packet
from orch_network import limits
from orch_proto import defaults
from orch_proto.node_pb2 import ExaminedNode, PeerProbe
from orch_rpc.addresses import parse_address

#: How long to wait for another node's answer. It allows for a lost packet, a distant node or a busy orchd.
_TIMEOUT_S: Final = 2.0
#: The most handshakes with other nodes that the placeholder task repeats.
_MAX_REPEATED: Final = 32


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node of a network check, and the result of probing it, which the functions of this module fill in."""

    node: ExaminedNode
    #: The node's index in the check's list of nodes.
    position: int
    result: PeerProbe


async def probe_paths(peers: Sequence[Peer], largest_bytes: int) -> None:
    """Pings the peers' hosts with packets of up to `largest_bytes`, and records each path's MTU."""
    addresses = [peer.node.data_path_address for peer in peers]
    mtus = await asyncio.to_thread(probe_packets.path_mtu, addresses, largest_bytes)
    for peer in peers:
        peer.result.answers_ping = peer.node.data_path_address in mtus
        peer.result.path_mtu_bytes = mtus.get(peer.node.data_path_address, 0)


async def probe_overlay(network: TemporaryNetwork, peers: Sequence[Peer], overhead_bytes: int) -> None:
    """Sends a small packet and a full-size packet to the peers' tasks and, if both are answered, a TCP stream.

    Call `probe_paths` first. Networks adapt their MTU to the path, so no task sends larger packets than the path
    carries after `overhead_bytes` of encapsulation. If a host ignores large pings, the interface's MTU is tried.
    """
    results = {plan.PLAIN.address_of(peer.position): peer.result for peer in peers}
    largest = {}
    for address, result in results.items():
        carried = result.path_mtu_bytes - overhead_bytes
        largest[address] = min(carried, network.mtu) if carried > SMALL_BYTES else network.mtu
    sent = [Packet(address, size) for address in largest for size in (SMALL_BYTES, largest[address])]
    replies = await run_inside(network.task, partial(probe_packets.echo, sent, PORT, _TIMEOUT_S))
    full = {address: size for address, size in largest.items() if Packet(address, size) in replies}
    streamed = await run_inside(network.task, partial(probe_packets.streams, full, PORT, _TIMEOUT_S))
    for address, result in results.items():
        result.overlay_small = any(packet.address == address for packet in replies)
        result.overlay_full = address in full
        result.overlay_stream = address in streamed


async def probe_encryption(network: TemporaryNetwork, peers: Sequence[Peer]) -> None:
    """Sends a small packet to the peers' tasks over the encrypted network, and records which of them do not answer."""
    sent = {Packet(plan.ENCRYPTED.address_of(peer.position), SMALL_BYTES): peer for peer in peers}
    replies = await run_inside(network.task, partial(probe_packets.echo, sent.keys(), PORT, _TIMEOUT_S))
    for packet, peer in sent.items():
        peer.result.encrypted_overlay_fails = packet not in replies


async def probe_ports(peers: Sequence[Peer]) -> dict[Target, Answer]:
    """Probes the ports that the peers serve to clients and nodes, records those that fail, and returns all answers."""
    targets = {target for peer in peers for target in (*_client_ports(peer), *_manager_ports(peer), _join_port(peer))}
    # Without the mark, a host that denies outgoing connections by default would blame its peers.
    answers = await asyncio.to_thread(tcp_handshakes, targets, _TIMEOUT_S, mark=limits.FIREWALL_MARK)
    doubtful = [target for peer in peers for target in _client_ports(peer) if answers[target] != Answer.ACCEPTED]
    answers |= await asyncio.to_thread(repeat_handshakes, doubtful, mark=limits.FIREWALL_MARK)
    failed = {target for target, answer in answers.items() if answer != Answer.ACCEPTED}
    for peer in peers:
        peer.result.blocked_ports.extend(port for host, port in _client_ports(peer) if (host, port) in failed)
        peer.result.closed_ports.extend(port for host, port in _manager_ports(peer) if (host, port) in failed)
    return answers


def _client_ports(peer: Peer) -> list[Target]:
    return [(peer.node.data_path_address, port) for port in peer.node.open_ports]


def _manager_ports(peer: Peer) -> list[Target]:
    if not peer.node.manager_address:
        return []
    address = parse_address(peer.node.manager_address)
    return [(address.host, address.port), (address.host, address.for_joining.port)]


def _join_port(peer: Peer) -> Target:
    """Returns the default join port, on which any node without a firewall answers, if only with a refusal."""
    return peer.node.data_path_address, defaults.MANAGER_PORT + defaults.JOIN_PORT_OFFSET


async def task_reaches_hosts(
    network: TemporaryNetwork, peers: Sequence[Peer], from_host: Mapping[Target, Answer]
) -> bool | None:
    """Returns whether the placeholder task reaches at least one of the peers' hosts that this node's host reaches.

    It repeats the host's TCP handshakes, or else its pings. One answer is enough, so that a rule for a single port is
    not taken for a closed way out. The result is None if the host itself gets no answer from any peer over IPv4.
    `from_host` is the result of `probe_ports`.
    """
    addresses = {peer.node.data_path_address for peer in peers if ":" not in peer.node.data_path_address}
    # A firewall can imitate a refusal, so an accepted handshake says more.
    for expected in (Answer.ACCEPTED, Answer.REFUSED):
        targets = sorted(each for each, answer in from_host.items() if answer == expected and each[0] in addresses)
        if targets:
            answers = await run_inside(network.task, partial(tcp_handshakes, targets[:_MAX_REPEATED], _TIMEOUT_S))
            return expected in answers.values()
    pinged = {peer.node.data_path_address for peer in peers if peer.result.answers_ping} & addresses
    if not pinged:
        return None
    sent = [Packet(address, SMALL_BYTES) for address in pinged]
    return bool(await run_inside(network.task, partial(probe_packets.ping, sent)))
