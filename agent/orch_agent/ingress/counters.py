"""The stick tables and rules with which HAProxy counts each client's requests and wrong passwords.

A counter lasts for one second, minute or hour of the clock, and the number of that period is part of its key. So a
client's count starts again at a known time, whatever the client sends until then.
"""

from collections.abc import Mapping
from typing import Final

from orch_model.ingress.rate_limits import PERIODS_S
from orch_proto import defaults

#: The stick table that counts, for each backend's name, the requests that were refused because of their password.
WRONG_PASSWORDS_TABLE: Final = "wrong_passwords"
#: The stick table of the passwords with which each client has signed in.
SIGNED_IN_TABLE: Final = "signed_in"


def table(period_s: int) -> str:
    """Returns the name of the stick table whose counters last for a period of `PERIODS_S`."""
    return f"counters_{period_s}s"


def _declaration(name: str, expiry_s: int) -> str:
    size = defaults.RATE_LIMIT_COUNTERS
    return f"frontend {name} from clients\n  stick-table type ipv6 size {size} expire {expiry_s}s store gpc0\n"


#: The frontends that declare the stick tables.
TABLES: Final = (
    "".join(_declaration(table(period_s), period_s + 1) for period_s in PERIODS_S.values())
    + _declaration(SIGNED_IN_TABLE, 24 * 3600)
    + f"frontend {WRONG_PASSWORDS_TABLE} from clients\n  stick-table type string len 16 size 100k store conn_cnt"
)


def key(variable: str) -> str:
    """Returns the expression for the key of a counter, which is a hash of the client and of a variable's text.

    An IPv6 /64 is one client. The key has the form of an IPv6 address, because `increment` needs that.
    """
    return f"var(txn.client),ipmask(32,64),concat(/,{variable}),sha2(256),bytes(0,16),be2hex(:,2)"


def increment(counter_key: str, condition: str, tables: Mapping[str, str]) -> str:
    """Returns the rules that add 1 to a counter if `condition` holds, and store its new value in ``req.count``.

    HAProxy 2.6 can track only three keys for a request, and all three are in use. Without tracking, it can increment
    only the entry for the request's source address. So the key takes the place of that address for a moment.

    Args:
        counter_key: an expression that gives the result of `key`.
        condition: the ACLs that a request must match.
        tables: the names of the stick tables, each with any further ACLs that select it.
    """
    rules = (
        f"http-request set-var(req.source) src if {condition}",
        f"http-request set-src {counter_key} if {condition}",
        *(
            f"http-request set-var(req.count) src_inc_gpc0({name}) if {condition} {selection}"
            for name, selection in tables.items()
        ),
        f"http-request set-src var(req.source) if {condition}",
    )
    return "\n  ".join(rules)
