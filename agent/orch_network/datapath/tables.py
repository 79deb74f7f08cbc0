"""Installs and repairs the nftables table ``orch``. Rules are compared by comment, set elements by value.

libnftables must not run in a namespace with the tables of other software, which can crash it (see `libnftables`). So a
repair loads the rules into an empty namespace, and copies the compiled objects from there.

An upgrade of the rules is an ordinary repair. One transaction replaces the rules of all chains that differ, so each
packet is filtered either by the old rules or by the new rules. Existing sets and their elements are kept.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping
from contextlib import closing
from itertools import batched
from typing import Final

from orch_kernel import KernelError
from orch_network.addresses import Family
from orch_network.datapath.rules.ruleset import Ruleset
from orch_network.kernel import libnftables, netns
from orch_network.kernel.nftables import Definitions, Nftables, NftBatch
from orch_network.limits import TABLE

_TRIES: Final = 5
#: The number of elements per batch. A batch must fit in the socket buffer, and 1,000 services need 120,000 elements.
_ELEMENTS_PER_BATCH: Final = 4096


def install(nftables: Nftables, ruleset: Ruleset) -> None:
    """Creates the nftables table ``orch`` from a ruleset, in one transaction.

    Use it only in a new network namespace, because the tables of other software can crash libnftables.
    """
    libnftables.run(ruleset.text(nftables.family), f"install table {TABLE}", nftables.netlink)


def remove(nftables: Nftables) -> None:
    """Deletes the nftables table ``orch`` with all its chains, rules and sets, if the table exists."""
    if TABLE in nftables.tables():
        batch = nftables.batch(f"remove table {TABLE}")
        batch.delete_table(TABLE)
        nftables.commit(batch)


def repair_ruleset(nftables: Nftables, ruleset: Ruleset) -> list[str]:
    """Restores the chains, rules and sets of the nftables table ``orch`` to match a ruleset, in one transaction.

    Returns a description of each repair. Set elements, and chains that are not in the ruleset, are left alone.
    """
    has_table = TABLE in nftables.tables()
    chains = nftables.chains(TABLE)
    comments = nftables.rule_comments(TABLE)
    sets = nftables.sets(TABLE)
    missing_sets = [each.name for each in ruleset.sets if each.name not in sets]
    new_chains = []
    changed_chains = []
    for chain, rules in ruleset.chains.items():
        if chains.get(chain.name) != chain:
            new_chains.append(chain.name)
        elif rules is not None and comments.get(chain.name, []) != [rule.comment for rule in rules]:
            changed_chains.append(chain.name)
    repairs = [f"set {name} was missing" for name in missing_sets]
    repairs += [f"chain {name} was {'of the wrong type' if name in chains else 'missing'}" for name in new_chains]
    repairs += [f"rules of chain {name} differed" for name in changed_chains]
    if not repairs:
        return []

    compiled = _compile(nftables.family, ruleset)
    batch = nftables.batch(f"repair table {TABLE}")
    batch.add_table(TABLE)
    for name in missing_sets:
        batch.add_set(compiled.sets[name])
    for name in new_chains:
        if name in chains:
            batch.flush_chain(TABLE, name)
            batch.delete_chain(TABLE, name)
        batch.add_chain(compiled.chains[name])
    for name in changed_chains:
        batch.flush_chain(TABLE, name)
    for name in new_chains + changed_chains:
        for rule in compiled.rules[name]:
            batch.add_rule(rule)
    nftables.commit(batch)
    return repairs if has_table else [f"table {TABLE} was missing"]


def _compile(family: Family, ruleset: Ruleset) -> Definitions:
    """Compiles a ruleset into the kernel's encoding, by installing it in a temporary namespace and reading it back."""
    with closing(netns.Namespaces()) as namespaces, namespaces.inside_new() as fd:
        scratch = Nftables(family)
    os.close(fd)
    with closing(scratch):
        install(scratch, ruleset)
        return scratch.definitions(TABLE)


def change_elements(batch: NftBatch, set_name: str, before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> int:
    """Adds to a batch the deletions and insertions that change a set's elements from ``before`` to ``after``.

    Returns the number of changed elements.
    """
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
    """Makes the elements of nftables sets match ``desired``, which maps set names to their elements.

    Returns a description for each set that had to be corrected.
    """
    different = {set_name: _repair_set(nftables, set_name, elements) for set_name, elements in desired.items()}
    return [f"{count} elements of {set_name} differed" for set_name, count in different.items() if count]


def _repair_set(nftables: Nftables, set_name: str, desired: Mapping[bytes, bytes]) -> int:
    """Makes the elements of one nftables set match ``desired``, and returns the number of elements that differed."""
    repaired = 0
    for tries_left in reversed(range(_TRIES)):
        current = nftables.elements(TABLE, set_name)
        if current == desired:
            break
        different = [key for key in current.keys() | desired.keys() if current.get(key) != desired.get(key)]
        try:
            for keys in batched(different, _ELEMENTS_PER_BATCH, strict=False):
                batch = nftables.batch(f"repair elements of {set_name}")
                change_elements(batch, set_name, _subset(current, keys), _subset(desired, keys))
                nftables.commit(batch)
                repaired += len(keys)
        except KernelError as failure:
            # A dump can miss elements while the kernel is resizing the set. Adding them again fails with EEXIST, so
            # retry with a new dump.
            if failure.number != errno.EEXIST or not tries_left:
                raise
        else:
            break
    return repaired


def _subset(elements: Mapping[bytes, bytes], keys: Iterable[bytes]) -> dict[bytes, bytes]:
    return {key: elements[key] for key in keys if key in elements}
