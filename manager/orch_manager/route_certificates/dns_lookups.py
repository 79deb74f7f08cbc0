"""The child process that carries out one `DnsStep` by querying a zone's name servers, for a DNS-01 challenge.

It reads the step from standard input and prints the `DnsResult`. It runs every few seconds while an order waits for its
TXT record, so it avoids importing the DNS providers' libraries.
"""

import json
import secrets
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from dataclasses import asdict
from functools import partial
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.resolver
from dns.rdatatype import RdataType

from orch_manager.children import prepare_child
from orch_manager.route_certificates.orders import DnsAction, DnsResult, DnsStep
from orch_proto import defaults

_QUERY_TIMEOUT_S: Final = 2
_NAME_SERVERS: Final = 13
_RESOLVER: Final = "the resolver"
NOT_IN_DNS: Final = "the leader cannot find {} in DNS; check the name, or give the zone another --resolver"


class StepError(Exception):
    """A failed DNS step. The message is written by orch, so it contains no credentials and is safe to show."""


def apex_of(zone: str) -> str:
    """Returns the apex of the real DNS zone that contains `zone`, which is the name that the DNS provider knows.

    A zone that is configured in orch may be only a subdomain of the provider's zone.

    Raises:
        StepError: DNS has no zone for the name below its top-level domain.
    """
    with suppress(dns.exception.DNSException):
        apex = dns.resolver.zone_for_name(zone).to_text(omit_final_dot=True)
        if "." in apex:
            return apex
    raise StepError(NOT_IN_DNS.format(zone))


def _ask_server(name: str, kind: RdataType, server: str) -> dns.message.Message | None:
    query = dns.message.make_query(name, kind, flags=0, use_edns=0)
    for family in (RdataType.A, RdataType.AAAA):
        with suppress(dns.exception.DNSException):
            for address in list(dns.resolver.resolve(server, family))[:2]:
                for send in (partial(dns.query.udp, raise_on_truncation=True), partial(dns.query.tcp)):
                    with suppress(dns.exception.DNSException, OSError, EOFError):
                        return send(query, str(address), timeout=_QUERY_TIMEOUT_S)
    return None


def _ask_resolver(zone: str, name: str, kind: RdataType) -> dns.message.Message:
    try:
        return dns.resolver.resolve(f"{name}.", kind, raise_on_no_answer=False).response
    except dns.resolver.NXDOMAIN:
        return dns.message.Message()
    except dns.exception.DNSException as error:
        raise StepError(f"no name server of {zone} answers; let the managers reach them on port 53") from error


def _values(response: dns.message.Message, name: str, kind: RdataType) -> set[str]:
    matching = (each for each in response.answer if (each.name, each.rdtype) == (dns.name.from_text(name), kind))
    return {str(record).strip('".') for records in matching for record in records}


def _check_not_delegated(response: dns.message.Message, name: str, apex: str) -> None:
    for records in response.authority:
        zone = records.name.to_text(omit_final_dot=True).lower()
        is_between = zone.endswith(f".{apex}") and f".{name}".endswith(f".{zone}")
        if records.rdtype in (RdataType.NS, RdataType.SOA) and is_between:
            raise StepError(f"{zone} is a zone of its own; an admin can add it with orch dns-zone create")


def _look_up(zone: str, name: str, kind: RdataType) -> dict[str, set[str]]:
    """Queries a zone's authoritative name servers for a name's records, and returns the values by server.

    Servers that do not answer are left out. If none answers, the recursive resolver is asked instead.
    """
    apex = apex_of(zone)
    servers: list[str] = []
    with suppress(dns.exception.DNSException):
        servers = sorted(map(str, dns.resolver.resolve(f"{apex}.", RdataType.NS)))[:_NAME_SERVERS]
    with ThreadPoolExecutor(_NAME_SERVERS) as threads:
        responses = list(threads.map(partial(_ask_server, name, kind), servers))
    found = {}
    for server, response in zip(servers, responses, strict=True):
        if response is None:
            continue
        _check_not_delegated(response, name, apex)
        if response.flags & dns.flags.AA:
            found[server.rstrip(".")] = _values(response, name, kind)
    # The resolver is the fallback because some networks block or intercept port 53.
    return found or {_RESOLVER: _values(_ask_resolver(zone, name, kind), name, kind)}


def _alias(step: DnsStep) -> str:
    """Returns the target of the CNAME record at the step's name, or "" if there is none.

    A CNAME that comes from a wildcard record is ignored, because it stops applying as soon as the name has a TXT
    record.
    """

    def targets(name: str) -> set[str]:
        return {each.lower() for found in _look_up(step.zone, name, RdataType.CNAME).values() for each in found}

    if found := targets(step.name):
        found -= targets(f"_{secrets.token_hex(6)}.{step.name.partition('.')[2]}")
    return min(found, default="")


def _serve(step: DnsStep) -> DnsResult:
    if step.action == DnsAction.FOLLOW:
        return DnsResult(alias=_alias(step))
    for server, values in _look_up(step.zone, step.name, RdataType.TXT).items():
        if step.value not in values:
            advice = (
                "check that it gets the provider's changes; with split-horizon DNS, "
                "use orch dns-zone update ZONE --env-file FILE --resolver ADDRESS"
            )
            error = f"{server} does not have the TXT record {step.name} yet; if this lasts, {advice}"
            return DnsResult(error, may_be_stale=server == _RESOLVER)
    return DnsResult()


def serve_step(serve: Callable[[DnsStep], DnsResult]) -> None:
    """Reads one `DnsStep` from standard input, passes it to `serve`, and prints the `DnsResult` as JSON.

    This is the main function of both DNS child processes.
    """
    prepare_child(defaults.DNS_STEP_TIMEOUT_MS, dns.resolver)
    step = DnsStep(**json.load(sys.stdin))
    if step.resolvers:  # Replace the default resolver, because dns-lexicon uses it too.
        dns.resolver.default_resolver = dns.resolver.Resolver(configure=False)
        dns.resolver.default_resolver.nameservers = step.resolvers
    try:
        with redirect_stdout(sys.stderr):  # Some providers print, which would corrupt the JSON result.
            result = serve(step)
    except StepError as error:
        result = DnsResult(error=str(error))
    json.dump(asdict(result), sys.stdout)


if __name__ == "__main__":
    serve_step(_serve)
