"""Installs and repairs the nftables table ``orch``. Rules are compared by tag, set elements by value."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Mapping
from typing import Final

from orch_kernel import KernelError
from orch_network.datapath.rules import Ruleset
from orch_network.kernel.nftables import Nftables, NftBatch
from orch_network.limits import TABLE

_TRIES: Final = 5
#: The number of elements per batch. A batch must fit in the socket buffer, and 1,000 services need 120,000 elements.
_ELEMENTS_PER_BATCH: Final = 4096


def install(nftables: Nftables, ruleset: Ruleset) -> None:
    """Creates the table in one batch. It must not exist yet."""
    batch = nftables.batch(f"install table {TABLE}")
    batch.add_table(TABLE)
    for number, element_set in enumerate(ruleset.sets, 1):
        batch.add_set(TABLE, element_set, number)
    for chain, _ in ruleset.chains:
        batch.add_chain(TABLE, chain)
    for chain, rules in ruleset.chains:
        for rule in rules or ():
            batch.add_rule(TABLE, chain.name, rule)
    nftables.commit(batch)


def repair_ruleset(nftables: Nftables, ruleset: Ruleset) -> list[str]:
    """Restores chains, rules and sets in one batch and describes the repairs. Foreign chains are left alone."""
    if TABLE not in nftables.tables():
        install(nftables, ruleset)
        return [f"table {TABLE} was missing"]
    chains, tags, sets = nftables.chains(TABLE), nftables.rule_tags(TABLE), nftables.sets(TABLE)
    batch = nftables.batch(f"repair table {TABLE}")
    repairs: list[str] = []
    for number, element_set in enumerate(ruleset.sets, 1):
        if element_set.name not in sets:
            repairs.append(f"set {element_set.name} was missing")
            batch.add_set(TABLE, element_set, number)
    for chain, _ in ruleset.chains:
        current = chains.get(chain.name)
        if current == chain:
            continue
        repairs.append(f"chain {chain.name} was {'missing' if current is None else 'of the wrong type'}")
        if current is not None:
            batch.flush_chain(TABLE, chain.name)
            batch.delete_chain(TABLE, chain.name)
            tags.pop(chain.name, None)
        batch.add_chain(TABLE, chain)
    for chain, rules in ruleset.chains:
        if rules is None or tags.get(chain.name, []) == [rule.tag for rule in rules]:
            continue
        if chains.get(chain.name) == chain:
            repairs.append(f"rules of chain {chain.name} differed")
            batch.flush_chain(TABLE, chain.name)
        for rule in rules:
            batch.add_rule(TABLE, chain.name, rule)
    nftables.commit(batch)
    return repairs


def change_elements(batch: NftBatch, set_name: str, before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> int:
    """Adds the changes from ``before`` to ``after`` to a batch. Returns the number of changed elements."""
    if before == after:
        return 0
    removed = [key for key, data in before.items() if after.get(key) != data]
    new = {key: data for key, data in after.items() if before.get(key) != data}
    if removed:
        batch.delete_elements(TABLE, set_name, removed)
    if new:
        batch.add_elements(TABLE, set_name, new)
    return len(set(removed) | set(new))


def repair_elements(nftables: Nftables, desired: Mapping[str, Mapping[bytes, bytes]]) -> list[str]:
    """Repairs the elements of the named sets and describes the repairs."""
    different = {set_name: _repair_set(nftables, set_name, elements) for set_name, elements in desired.items()}
    return [f"{count} elements of {set_name} differed" for set_name, count in different.items() if count]


def _repair_set(nftables: Nftables, set_name: str, desired: Mapping[bytes, bytes]) -> int:
    """Repairs a set and returns the number of elements that differed."""
    repaired = 0
    for tries_left in reversed(range(_TRIES)):
        current = nftables.elements(TABLE, set_name)
        if current == desired:
            break
        different = [key for key in current.keys() | desired.keys() if current.get(key) != desired.get(key)]
        try:
            for start in range(0, len(different), _ELEMENTS_PER_BATCH):
                keys = different[start : start + _ELEMENTS_PER_BATCH]
                batch = nftables.batch(f"repair elements of {set_name}")
                change_elements(batch, set_name, _subset(current, keys), _subset(desired, keys))
                nftables.commit(batch)
                repaired += len(keys)
        except KernelError as failure:
            # A dump can miss elements while the kernel is resizing the set.
            if failure.number != errno.EEXIST or not tries_left:
                raise
        else:
            break
    return repaired


def _subset(elements: Mapping[bytes, bytes], keys: Iterable[bytes]) -> dict[bytes, bytes]:
    return {key: elements[key] for key in keys if key in elements}
