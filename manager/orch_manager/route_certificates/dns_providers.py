"""The child process that carries out one `DnsStep` at a DNS provider's API, for a DNS-01 challenge.

It signs in, or creates or deletes a TXT record. It reads the step from standard input and prints the `DnsResult`.
"""

import argparse
import shlex
import socket
from typing import Any, Final

import dns.exception
import dns.query
import dns.rcode
import dns.tsig
import dns.update
import requests
from lexicon import client
from lexicon.config import ConfigResolver
from lexicon.exceptions import AuthenticationError, ProviderNotAvailableError

from orch_manager.children import network_reason
from orch_manager.route_certificates.dns_lookups import NOT_IN_DNS, StepError, apex_of, serve_step
from orch_manager.route_certificates.orders import DnsAction, DnsResult, DnsStep
from orch_support.interpreter import PYTHON_MODULE

#: Unsupported dns-lexicon providers. `auto` runs external commands to guess the provider, and `localzone` edits a file
#: on whichever manager is the leader.
_EXCLUDED: Final = ("auto", "localzone")
#: The TTL of challenge records, which is the lowest that nearly all providers accept.
_TTL_S: Final = 600
_UPDATE_TIMEOUT_S: Final = 10
#: The prefixes that some options must have, by (provider, option). The provider would take any other value for the path
#: of a file on the leader.
_PREFIXES: Final = {
    ("googleclouddns", "auth_service_account_info"): ("base64::",),
    ("powerdns", "pdns_server"): ("https://", "http://"),
    ("transip", "auth_api_key"): ("base64::",),
}
_REJECTED: Final = "it rejects the credentials, or does not have the zone"
_REASONS: Final = {
    AuthenticationError: _REJECTED,
    dns.tsig.PeerBadTime: "its clock differs from the leader's",
    dns.tsig.PeerError: _REJECTED,
    dns.exception.Timeout: "it did not answer in time",
}


def _options(step: DnsStep, known: dict[str, Any]) -> dict[str, Any]:
    """Validates the user's options for a DNS provider, and returns them merged with the defaults in `known`.

    The error for an unknown option does not quote its name, because that may be a misplaced API token.
    """
    options = {name: default for name, default in known.items() if not name.endswith("_file")}
    advice = f"{step.provider} takes {', '.join(options).upper()}"
    for variable, value in step.options.items():
        name = variable.lower().removeprefix(f"lexicon_{step.provider}_")
        if name not in options:
            raise StepError(f"one of the variables is unknown: {advice}")
        if not value:
            raise StepError(f"{name.upper()} is empty")
        prefixes = _PREFIXES.get((step.provider, name))
        if prefixes and not value.startswith(prefixes):
            raise StepError(f"{name.upper()} must start with {' or '.join(prefixes)}, and cannot name a file")
        if isinstance(known[name], bool):
            options[name] = value.lower() in ("true", "yes", "1")
        elif isinstance(known[name], int | float):
            options[name] = type(known[name])(value)
        else:
            options[name] = value
    if not step.options:
        raise StepError(f"there are no credentials: {advice}")
    return options


def _provider(step: DnsStep) -> client.Client:
    if step.provider in _EXCLUDED:
        raise StepError(f"orch does not support the provider {step.provider}")
    # Without resolve_zone_name, the library downloads the public suffix list to guess the zone.
    settings = {"provider_name": step.provider, "domain": step.zone, "resolve_zone_name": True, "ttl": _TTL_S}
    config = ConfigResolver().with_dict(settings)  # type: ignore[no-untyped-call]
    try:
        provider = client.Client(config)
    except dns.exception.DNSException as error:
        raise StepError(NOT_IN_DNS.format(step.zone)) from error
    except ProviderNotAvailableError as error:
        if "extra dependencies" not in str(error):
            raise StepError(f"dns-lexicon has no provider named {step.provider}") from error
        command = shlex.join([*PYTHON_MODULE, "pip", "install", f"dns-lexicon[{step.provider}]"])
        raise StepError(f"the provider {step.provider} needs more packages; on every manager, run {command}") from error
    apex_of(step.zone)  # Raises if the zone is not in DNS. The library would accept a top-level domain instead.
    parser = argparse.ArgumentParser()
    provider.provider_class.configure_parser(parser)
    config.with_dict({step.provider: _options(step, vars(parser.parse_args([])))})
    return provider


def _send_update(step: DnsStep) -> None:
    """Carries out a step for the provider `ddns` by sending a dynamic DNS update (RFC 2136).

    dns-lexicon's own implementation is not used, because it ignores the server's response, even a refusal.
    """
    options = _options(step, {"auth_token": "", "ddns_server": ""})
    if options["auth_token"].count(":") != 2 or not options["ddns_server"]:
        raise StepError("ddns needs AUTH_TOKEN='ALGORITHM:KEY_NAME:SECRET' and DDNS_SERVER=ADDRESS")
    algorithm, key_name, secret = options["auth_token"].split(":")
    apex = apex_of(step.zone)
    # To sign in, an update without changes is sent.
    update = dns.update.UpdateMessage(apex, keyring=dns.tsig.Key(key_name, secret, algorithm))
    if step.action == DnsAction.CREATE:
        update.add(f"{step.name}.", _TTL_S, "TXT", step.value)
    elif step.action == DnsAction.DELETE:
        update.delete(f"{step.name}.", "TXT", step.value)
    with socket.create_connection((options["ddns_server"], 53), _UPDATE_TIMEOUT_S) as connection:
        connection.settimeout(0)
        code = dns.query.tcp(update, "", _UPDATE_TIMEOUT_S, sock=connection).rcode()
    if code != dns.rcode.NOERROR:
        advice = f"check that it is the primary, and lets the key change {step.name or 'TXT records'}"
        raise StepError(f"the name server of {apex} answered the update with {dns.rcode.to_text(code)}; {advice}")


def _call_provider(step: DnsStep) -> None:
    with _provider(step) as zone:  # Entering the context signs in.
        if step.action == DnsAction.CREATE:
            zone.create_record("TXT", f"{step.name}.", step.value)
        elif step.action == DnsAction.DELETE:
            zone.delete_record(None, "TXT", f"{step.name}.", step.value)


def _reason(error: Exception, step: DnsStep) -> str:
    """Returns a message for the user about a failed call to a DNS provider.

    The text of a library's exception is left out, because providers repeat the credentials in it.
    """
    if isinstance(error, StepError):
        return str(error)
    if isinstance(error, requests.HTTPError) and error.response is not None:
        reason = f"it answered with HTTP {error.response.status_code}"
    else:
        reason = network_reason(error, _REASONS) or f"a variable may be missing or wrong ({type(error).__name__})"
    advice = "; an admin can replace its credentials with orch dns-zone update"
    if step.action == DnsAction.SIGN_IN:
        advice = ""
    return f"the DNS provider of {step.zone} failed: {reason}{advice}"


def _serve(step: DnsStep) -> DnsResult:
    try:
        if step.provider == "ddns":
            _send_update(step)
        else:
            _call_provider(step)
    except Exception as error:  # Each provider raises its own exception types.
        return DnsResult(error=_reason(error, step))
    return DnsResult()


if __name__ == "__main__":
    serve_step(_serve)
