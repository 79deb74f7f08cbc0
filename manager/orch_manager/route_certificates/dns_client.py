"""The ordering process for one `DnsStep`. It reads it from standard input and prints the `DnsResult`, both as JSON."""

from __future__ import annotations

import argparse
import json
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.resolver
import dns.tsig
import requests
from dns.rdatatype import RdataType
from lexicon import client
from lexicon.config import ConfigResolver
from lexicon.exceptions import AuthenticationError, ProviderNotAvailableError

from orch_manager.children import network_reason, prepare_child
from orch_manager.route_certificates.orders import DnsAction, DnsResult, DnsStep
from orch_proto import defaults

#: One guesses the provider and runs programs for that. The other edits a file on whichever manager leads.
_EXCLUDED: Final = ("auto", "localzone")
#: The lowest that nearly all providers accept.
_TTL_S: Final = 600
_QUERY_TIMEOUT_S: Final = 2
_NAME_SERVERS: Final = 13
_NOT_IN_DNS: Final = "the leader cannot find {} in DNS; check the name, and the managers' resolver"
_REJECTED: Final = "it rejects the credentials, or does not have the zone"
_REASONS: Final = {
    AuthenticationError: _REJECTED,
    dns.tsig.PeerError: _REJECTED,
    dns.exception.Timeout: "it did not answer in time",
}


class _StepError(Exception):
    """Its text is orch's own, and so has no credentials."""


def _apex(zone: str) -> str:
    """Returns the name under which the provider has a zone. A stored zone may be only a part of that."""
    with suppress(dns.exception.DNSException):
        apex = dns.resolver.zone_for_name(zone).to_text(omit_final_dot=True)
        if "." in apex:
            return apex
    raise _StepError(_NOT_IN_DNS.format(zone))


def _ask_server(name: str, kind: RdataType, server: str) -> dns.message.Message | None:
    query = dns.message.make_query(name, kind, flags=0, use_edns=0)
    for family in (RdataType.A, RdataType.AAAA):
        with suppress(dns.exception.DNSException):
            for address in list(dns.resolver.resolve(server, family))[:2]:
                for send in (partial(dns.query.udp, raise_on_truncation=True), partial(dns.query.tcp)):
                    with suppress(dns.exception.DNSException, OSError, EOFError):
                        return send(query, str(address), timeout=_QUERY_TIMEOUT_S)
    return None


def _look_up(zone: str, name: str, kind: RdataType) -> dict[str, set[str]]:
    """Returns a name's records at each of the zone's servers that answers. A resolver would cache their absence."""
    servers: list[str] = []
    with suppress(dns.exception.DNSException):
        servers = sorted(map(str, dns.resolver.resolve(_apex(zone), RdataType.NS)))[:_NAME_SERVERS]
    with ThreadPoolExecutor(_NAME_SERVERS) as threads:
        responses = list(threads.map(partial(_ask_server, name, kind), servers))
    found = {}
    for server, response in zip(servers, responses, strict=True):
        if response is not None and response.flags & dns.flags.AA:
            matching = (
                each for each in response.answer if (each.name, each.rdtype) == (dns.name.from_text(name), kind)
            )
            found[server.rstrip(".")] = {str(record).strip('".') for records in matching for record in records}
    if found:
        return found
    if any(responses):
        advice = "if it is in a zone of its own, add that with orch domain dns"
        raise _StepError(f"the name servers of {zone} are not authoritative for {name}; {advice}")
    raise _StepError(f"no name server of {zone} answers; let the managers reach them on port 53")


def _alias(step: DnsStep) -> str:
    """Returns the target of a name's own CNAME. That of a wildcard ends as soon as the name has a record."""

    def targets(name: str) -> set[str]:
        return {each.lower() for found in _look_up(step.zone, name, RdataType.CNAME).values() for each in found}

    if found := targets(step.name):
        found -= targets(f"_{secrets.token_hex(6)}.{step.name.partition('.')[2]}")
    return min(found, default="")


def _confirm(step: DnsStep) -> None:
    found = _look_up(step.zone, step.name, RdataType.TXT)
    if lagging := [server for server, values in found.items() if step.value not in values]:
        advice = f"check that the credentials of {step.zone} may change it, and that this server gets the changes"
        raise _StepError(f"the TXT record {step.name} has not appeared on {lagging[0]}; {advice}")


def _options(step: DnsStep, parser: argparse.ArgumentParser) -> dict[str, Any]:
    """Returns the provider's options with their defaults. A name is not quoted: a stray token looks like one."""
    options = vars(parser.parse_args([]))
    advice = f"{step.provider} takes {', '.join(options).upper()}"
    for variable, value in step.options.items():
        name = variable.lower().removeprefix(f"lexicon_{step.provider}_")
        if name not in options:
            raise _StepError(f"one of the variables is unknown: {advice}")
        if not value:
            raise _StepError(f"{name.upper()} is empty")
        options[name] = value.lower() in ("true", "yes", "1") if isinstance(options[name], bool) else value
    if not step.options:
        raise _StepError(f"there are no credentials: {advice}")
    return options


def _provider(step: DnsStep) -> client.Client:
    if step.provider in _EXCLUDED:
        raise _StepError(f"orch does not support the provider {step.provider}")
    # Without resolve_zone_name, the library downloads a list to guess the zone.
    settings = {"provider_name": step.provider, "domain": step.zone, "resolve_zone_name": True, "ttl": _TTL_S}
    config = ConfigResolver().with_dict(settings)  # type: ignore[no-untyped-call]
    try:
        provider = client.Client(config)
    except dns.exception.DNSException as error:
        raise _StepError(_NOT_IN_DNS.format(step.zone)) from error
    except ProviderNotAvailableError as error:
        if "extra dependencies" not in str(error):
            raise _StepError(f"dns-lexicon has no provider named {step.provider}") from error
        command = f"{sys.executable} -m pip install 'dns-lexicon[{step.provider}]'"
        raise _StepError(
            f"the provider {step.provider} needs more packages; on every manager, run {command}"
        ) from error
    apex = _apex(step.zone)
    parser = argparse.ArgumentParser()
    provider.provider_class.configure_parser(parser)
    config.with_dict({step.provider: _options(step, parser) | {"domain": apex}})  # ddns looks for the domain here
    return provider


def _serve(step: DnsStep) -> DnsResult:
    if step.action == DnsAction.FOLLOW:
        return DnsResult(alias=_alias(step))
    if step.action == DnsAction.CONFIRM:
        _confirm(step)
        return DnsResult()
    with _provider(step) as zone:  # this signs in
        if step.action == DnsAction.CREATE:
            zone.create_record("TXT", f"{step.name}.", step.value)
        elif step.action == DnsAction.DELETE:
            zone.delete_record(None, "TXT", f"{step.name}.", step.value)
    return DnsResult()


def _reason(error: Exception, step: DnsStep) -> str:
    """Leaves out the text of a foreign error, in which providers repeat the credentials."""
    if isinstance(error, _StepError):
        return str(error)
    if isinstance(error, requests.HTTPError) and error.response is not None:
        reason = f"it answered with HTTP {error.response.status_code}"
    else:
        reason = network_reason(error, _REASONS) or f"a variable may be missing or wrong ({type(error).__name__})"
    advice = "" if step.action == DnsAction.SIGN_IN else "; an admin can replace its credentials with orch domain dns"
    return f"the DNS provider of {step.zone} failed: {reason}{advice}"


def main() -> None:
    """Serves one step."""
    prepare_child(defaults.DNS_STEP_TIMEOUT_MS, client)
    step = DnsStep(**json.load(sys.stdin))
    try:
        with redirect_stdout(sys.stderr):  # some providers print
            result = _serve(step)
    except Exception as error:  # each provider has its own
        result = DnsResult(error=_reason(error, step))
    json.dump(asdict(result), sys.stdout)


if __name__ == "__main__":
    main()
