"""The parts of HAProxy's configuration that apply access rules. access_checks.lua has their actions.

They deny in the frontend, so a route's backend neither counts nor queues a stranger's request.
HAProxy carries on after an error in Lua, so a rule after each action denies unless it has finished.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from orch_agent.ingress import route_entry
from orch_agent.ingress.access_rules import HAS_FORWARD_AUTH
from orch_agent.ingress.error_pages import DOWN, TEMPLATE, TEXT
from orch_agent.ingress.launcher import SUCCESSOR_SOCKET
from orch_agent.ingress.maps import ACCESS_RULES_MAP, HOSTS_MAP, ROUTES_MAP
from orch_proto import defaults

_LOOKUP: Final = f"map_beg({ACCESS_RULES_MAP})"
#: Only a forward-auth service may say who the user is.
_IDENTITY_PREFIXES: Final = ("remote-", "x-auth-request-", "x-authentik-")
#: Some frameworks take the path from these, and would serve another one than the access rules have seen.
_PATH_HEADERS: Final = "(.*-)?(original|rewrite|override|unencoded|request)-(url|uri|path)$|script-name$"
_FORGEABLE: Final = "|".join((*_IDENTITY_PREFIXES, _PATH_HEADERS)).replace("-", "[^a-z0-9]")
#: No application reads this as another path: it has no escapes, semicolons, backslashes, or empty or dot segments.
_PLAIN_PATH: Final = "^(/[.]?[-_~@A-Za-z0-9][-._~@:,=+A-Za-z0-9]*)*/?$"
#: A server that does not read a stranger's body takes it for the next request. Nobody may get the answer to that.
_CLOSE_AFTER_BODY: Final = "http-request set-header Connection close if { req.hdr_val(content-length) gt 0 }"
_UNAVAILABLE: Final = f"return {DOWN}"

#: The proxy asks a forward-auth service through the successor's socket, which only its own user can open.
#: Only such a question has no source address.
ROUTE_QUESTION: Final = f"""\
acl has_source src -m found
  http-request lua.route_question if !has_source
  http-request {_UNAVAILABLE} if !has_source !{{ var(txn.is_question) -m found }}
  http-request allow if !has_source"""

#: The frontend's last rules for requests. Those for a service without access rules pass only the first.
CHECK: Final = rf"""acl is_open {route_entry.lacks("rules_id")}
  http-request allow if is_open {{ {route_entry.lacks("service_protection")} }}
  # An application believes these on all its hosts.
  http-request del-header '^({_FORGEABLE})' -m reg \
if !is_open || {{ {route_entry.field("service_protection")} -m str {HAS_FORWARD_AUTH} }}
  # An application that parses its target as a URL would find a protected host in "//HOST/".
  http-request deny deny_status 400 if is_open {{ var(txn.path) -m reg '^/[/\\]' }}
  {_CLOSE_AFTER_BODY} is_open
  http-request allow if is_open

  http-request redirect prefix https://%[var(txn.host)] code 308 if {{ var(txn.proto) -m str http }}
  http-request set-var(txn.rules_id) {route_entry.field("rules_id")}
  http-request set-var(txn.parts) var(txn.rules_id),concat(/parts),{_LOOKUP}
  http-request {_UNAVAILABLE} unless {{ var(txn.parts) -m found }}
  acl needs_address var(txn.parts),field(1,:) -m len 1:
  acl needs_password var(txn.parts),field(2,:) -m len 1:
  acl needs_forward_auth var(txn.parts),field(3,:) -m len 1:
  http-request del-header Connection if {{ req.fhdr(connection) -i -m sub remote }}

  # Browsers also send the password to public paths, whose tasks must not see it either.
  http-request set-var(req.given) "req.fhdr(authorization),word(2,' ')" \
if needs_password {{ req.fhdr(authorization) -i -m beg "basic " }}
  http-request set-var(req.digest) var(txn.parts),field(2,:),concat(,req.given),sha2(256),hex \
if {{ var(req.given) -m found }}
  http-request set-var(txn.has_password) var(txn.rules_id),concat(/password/,req.digest),{_LOOKUP} if needs_password

  http-request set-var(req.is_public) var(txn.rules_id),concat(/public,txn.path,/),{_LOOKUP} \
if {{ var(txn.path) -m reg {_PLAIN_PATH} }}
  # A simple server would take an absolute URL for a path.
  http-request set-uri %[pathq] if {{ var(req.is_public) -m found }}
  {_CLOSE_AFTER_BODY} {{ var(req.is_public) -m found }}
  http-request allow if {{ var(req.is_public) -m found }}
  # A CDN would give the page to anybody.
  http-request set-var(txn.is_private) bool(1) if from_proxy
  http-response add-header Cache-Control private if {{ var(txn.is_private) -m found }}

  http-request set-var-fmt(req.address) %[var(txn.client),hex,length]/%[var(txn.client),hex] if needs_address
  http-request return status 403 {TEMPLATE} "this site is closed to your address, %[var(txn.client)]\n" \
if needs_address !{{ var(txn.rules_id),concat(/allow/,req.address),{_LOOKUP} -m found }}
  http-request return status 401 hdr WWW-Authenticate 'Basic realm="restricted", charset="UTF-8"' \
{TEXT} "this site needs a name and a password\n" if needs_password !{{ var(txn.has_password) -m found }}
  http-request lua.forward_auth if needs_forward_auth
  http-request {_UNAVAILABLE} if needs_forward_auth !{{ var(txn.admitted) -m found }}"""

#: If a request has got other access rules while it was queued, its client repeats it. Passing it on would fail open:
#: if the successor's socket takes no connection, HAProxy tries a task instead.
AFTER_QUEUE: Final = f"""\
http-request lua.compare_access_rules if {{ var(txn.queued) -m found }}
  http-request redirect prefix https://%[req.fhdr(host)] code 307 \
if {{ var(txn.has_new_rules) -m found }} !{{ var(txn.is_question) -m found }}
  http-request {_UNAVAILABLE} if {{ var(txn.queued) -m found }} !{{ var(txn.is_compared) -m found }}"""

#: A request that is passed on keeps its password for the successor. A question already has its headers.
TO_TASK: Final = f"""\
http-request del-header Authorization if {{ var(txn.has_password) -m found }} !passed_on
  http-request set-timeout server {defaults.FORWARD_AUTH_TIMEOUT_MS}ms if {{ var(txn.is_question) -m found }} !passed_on
  http-request allow if {{ var(txn.is_question) -m found }}"""

_MOST_FORWARD_AUTH_COOKIES: Final = 32
#: The frontend's last rules for responses, including the proxy's own. HAProxy 2.6 cannot run Lua on those.
ADD_FORWARD_AUTH_COOKIES: Final = "\n  ".join(
    (
        "http-after-response allow unless { var(txn.auth_cookie1) -m found }",
        # A shared cache must not give the session to others.
        "http-after-response add-header Cache-Control private",
        *(
            f"http-after-response add-header Set-Cookie %[var(txn.auth_cookie{number})] "
            f"if {{ var(txn.auth_cookie{number}) -m found }}"
            for number in range(1, _MOST_FORWARD_AUTH_COOKIES + 1)
        ),
    )
)


def script(queue_timeout_ms: int) -> str:
    """Returns access_checks.lua, after the constants that it needs."""
    constants = {
        "ROUTES_MAP": repr(ROUTES_MAP),
        "HOSTS_MAP": repr(HOSTS_MAP),
        "ACCESS_RULES_MAP": repr(ACCESS_RULES_MAP),
        "SUCCESSOR_SOCKET": repr(SUCCESSOR_SOCKET),
        "IDENTITY_PREFIXES": f"{{{', '.join(map(repr, _IDENTITY_PREFIXES))}}}",
        # A question may be queued twice, and must then connect and get its answer.
        "QUESTION_S": 2 * (queue_timeout_ms + defaults.FORWARD_AUTH_TIMEOUT_MS) // 1000,
    }
    head = "".join(f"local {name} = {value}\n" for name, value in constants.items())
    return route_entry.LUA_FIELDS + head + Path(__file__).with_name("access_checks.lua").read_text()
