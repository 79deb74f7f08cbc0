"""The parts of HAProxy's configuration that enforce access rules: IP allowlists, basic auth and forward auth.

Requests are denied in the frontend, so a route's backend neither counts nor queues an unauthorised request.

The Lua actions that these rules call are in access_checks.lua. HAProxy continues with the next rule after an error in
Lua, so each action is followed by a rule that denies the request unless the action has finished.

A "question" is the subrequest that the proxy sends to a forward-auth service to authorise a client's request. The
"successor socket" is the Unix socket on which the newest HAProxy process listens.
"""

from pathlib import Path
from typing import Final

from orch_agent.ingress import counters, route_entry, web_checks
from orch_agent.ingress.access_rules import HAS_FORWARD_AUTH
from orch_agent.ingress.error_pages import DOWN, TEMPLATE, TEXT
from orch_agent.ingress.launcher import SUCCESSOR_SOCKET
from orch_agent.ingress.maps import ACCESS_RULES_MAP, HOSTS_MAP, ROUTES_MAP
from orch_proto import defaults

_LOOKUP: Final = f"map_beg({ACCESS_RULES_MAP})"
#: The prefixes of the headers that identify a user. Only a forward-auth service may set these headers.
_IDENTITY_PREFIXES: Final = ("remote-", "x-auth-request-", "x-authentik-")
#: Matches the headers from which some frameworks take the request's path. With such a header, an application could
#: serve a different path from the one that the access rules have checked.
_PATH_HEADERS: Final = "(.*-)?(original|rewrite|override|unencoded|request)-(url|uri|path)$|script-name$"
_FORGEABLE: Final = "|".join((*_IDENTITY_PREFIXES, _PATH_HEADERS)).replace("-", "[^a-z0-9]")
#: Matches a path that no application can interpret as a different path, because it has no escapes, semicolons,
#: backslashes, or empty or dot segments.
_PLAIN_PATH: Final = "^(/[.]?[-_~@A-Za-z0-9][-._~@:,=+A-Za-z0-9]*)*/?$"
#: Closes the connection to the task after an unauthenticated request that has a body. A server that does not read the
#: body parses it as the next request (request smuggling), and no other client may get the response to that.
_CLOSE_AFTER_BODY: Final = "http-request set-header Connection close if { req.hdr_val(content-length) gt 0 }"
_UNAVAILABLE: Final = f"return {DOWN}"

#: The frontend's rules that recognise a forward-auth subrequest and route it to the forward-auth service. The proxy
#: sends subrequests to itself through the successor socket, which only HAProxy's user can open. They are the only
#: requests without a source address.
ROUTE_QUESTION: Final = f"""\
acl has_source src -m found
  http-request lua.route_question if !has_source
  http-request {_UNAVAILABLE} if !has_source !{{ var(txn.is_question) -m found }}
  http-request allow if !has_source"""

_MINUTE_TABLE: Final = counters.table(60)
#: The rules that limit a client's wrong passwords. Beyond the limit, a right password is refused too, or the client
#: could keep guessing. The exception is a password with which it has already signed in, so that one person does not
#: lock out all colleagues behind the same NAT.
_LIMIT_PASSWORDS: Final = rf"""acl is_right var(txn.has_password) -m found
  http-request set-var(req.sign_in) {counters.key("req.digest")} if is_right
  http-request set-var(req.now) date \
if {{ var(req.given) -m found }} !{{ var(req.sign_in),in_table({counters.SIGNED_IN_TABLE}) }}
  acl is_attempt var(req.now) -m found
  http-request set-var(req.attempts) var(req.now),div(60),concat(/,txn.rules_id) if is_attempt
  http-request set-var(req.attempts) {counters.key("req.attempts")} if is_attempt
  http-request set-var(req.is_blocked) bool(1) \
if is_attempt {{ var(req.attempts),table_gpc0({_MINUTE_TABLE}) ge {defaults.WRONG_PASSWORDS_PER_MINUTE} }}
  acl is_blocked var(req.is_blocked) -m found
  http-request track-sc2 {route_entry.field("backend")} table {counters.WRONG_PASSWORDS_TABLE} \
if is_attempt !is_right || is_blocked
  http-request return status 429 hdr Retry-After %[var(req.now),mod(60),neg,add(60)] \
{TEXT} "too many wrong passwords\n" if is_blocked
  {counters.increment("var(req.attempts)", "is_attempt !is_right", {_MINUTE_TABLE: ""})}
  {counters.increment("var(req.sign_in)", "is_attempt is_right", {counters.SIGNED_IN_TABLE: ""})}"""

#: The frontend's last rules for requests, which enforce the route's rate limit, then the host's access rules, and then
#: the route's redirects. The first rule already allows a request if its route has no web rules, and its service has no
#: access rules on any host.
CHECK: Final = rf"""acl is_open {route_entry.lacks("rules_id")}
  http-request allow if is_open {{ {route_entry.lacks("service_protection", "web_rules_id")} }}
  {web_checks.FIND_AND_LIMIT}
  {web_checks.REDIRECT} is_open
  http-request allow if is_open {{ {route_entry.lacks("service_protection")} }}
  # Removes forged identity and path headers. If a service has forward auth on any host, they are removed on its
  # unprotected hosts too, because the application trusts these headers on all its hosts.
  http-request del-header '^({_FORGEABLE})' -m reg \
if !is_open || {{ {route_entry.field("service_protection")} -m str {HAS_FORWARD_AUTH} }}
  # Rejects paths such as "//HOST/" on an unprotected host. An application that parses the request target as a URL would
  # serve HOST, which may be protected.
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

  # Checks the password before public paths are allowed. Browsers send it to those paths too, and it must be recognised
  # there so that it is removed before the request reaches a task.
  http-request set-var(req.given) "req.fhdr(authorization),word(2,' ')" \
if needs_password {{ req.fhdr(authorization) -i -m beg "basic " }}
  http-request set-var(req.digest) var(txn.parts),field(2,:),concat(,req.given),sha2(256),hex \
if {{ var(req.given) -m found }}
  http-request set-var(txn.has_password) var(txn.rules_id),concat(/password/,req.digest),{_LOOKUP} if needs_password

  http-request set-var(req.is_public) var(txn.rules_id),concat(/public,txn.path,/),{_LOOKUP} \
if {{ var(txn.path) -m reg {_PLAIN_PATH} }}
  # Reduces the request target to its path and query, because a simple server would treat an absolute URL as a path.
  http-request set-uri %[pathq] if {{ var(req.is_public) -m found }}
  {_CLOSE_AFTER_BODY} {{ var(req.is_public) -m found }}
  {web_checks.REDIRECT} {{ var(req.is_public) -m found }}
  http-request allow if {{ var(req.is_public) -m found }}
  # Marks protected responses as private, because a CDN in front would otherwise cache them and serve them to anyone.
  http-request set-var(txn.is_private) bool(1) if from_proxy
  http-request set-var(txn.edits_response) bool(1) if from_proxy
  http-response allow unless {{ var(txn.edits_response) -m found }}
  {web_checks.SET_HEADERS}
  http-response add-header Cache-Control private if {{ var(txn.is_private) -m found }}

  http-request set-var-fmt(req.address) %[var(txn.client),hex,length]/%[var(txn.client),hex] if needs_address
  http-request return status 403 {TEMPLATE} "this site is closed to your address, %[var(txn.client)]\n" \
if needs_address !{{ var(txn.rules_id),concat(/allow/,req.address),{_LOOKUP} -m found }}
  {_LIMIT_PASSWORDS}
  http-request return status 401 hdr WWW-Authenticate 'Basic realm="restricted", charset="UTF-8"' \
{TEXT} "this site needs a name and a password\n" if needs_password !{{ var(txn.has_password) -m found }}
  http-request lua.forward_auth if needs_forward_auth
  http-request {_UNAVAILABLE} if needs_forward_auth !{{ var(txn.admitted) -m found }}
  {web_checks.REDIRECT} {{ var(txn.route) -m found }}"""

#: The backend's rules for a request whose access rules changed while it was queued. A 307 redirect makes the client
#: repeat the request. Forwarding it to the successor socket would fail open: if that socket accepts no connection,
#: HAProxy tries a task instead.
AFTER_QUEUE: Final = f"""\
http-request lua.compare_access_rules if {{ var(txn.queued) -m found }}
  http-request redirect prefix https://%[req.fhdr(host)] code 307 \
if {{ var(txn.has_new_rules) -m found }} !{{ var(txn.is_question) -m found }}
  http-request {_UNAVAILABLE} if {{ var(txn.queued) -m found }} !{{ var(txn.is_compared) -m found }}"""

#: The backend's rules that remove the basic auth password before a request goes to a task. A request that is forwarded
#: to the successor process keeps its password. A forward-auth subrequest gets its own timeout, and skips the remaining
#: rules because it already has its headers.
TO_TASK: Final = f"""\
http-request del-header Authorization if {{ var(txn.has_password) -m found }} !passed_on
  http-request set-timeout server {defaults.FORWARD_AUTH_TIMEOUT_MS}ms if {{ var(txn.is_question) -m found }} !passed_on
  http-request allow if {{ var(txn.is_question) -m found }}"""

_MOST_FORWARD_AUTH_COOKIES: Final = 32
#: The frontend's last rules for responses, which add the cookies that the forward-auth service has set. They also apply
#: to the proxy's own responses, on which HAProxy 2.6 cannot run Lua.
ADD_FORWARD_AUTH_COOKIES: Final = "\n  ".join(
    (
        "http-after-response allow unless { var(txn.auth_cookie1) -m found }",
        # A shared cache must not give this user's session cookie to other clients.
        "http-after-response add-header Cache-Control private",
        *(
            f"http-after-response add-header Set-Cookie %[var(txn.auth_cookie{number})] "
            f"if {{ var(txn.auth_cookie{number}) -m found }}"
            for number in range(1, _MOST_FORWARD_AUTH_COOKIES + 1)
        ),
    )
)


def script(queue_timeout_ms: int) -> str:
    """Returns the text of access_checks.lua, preceded by definitions of the constants that the script uses."""
    constants = {
        "ROUTES_MAP": repr(ROUTES_MAP),
        "HOSTS_MAP": repr(HOSTS_MAP),
        "ACCESS_RULES_MAP": repr(ACCESS_RULES_MAP),
        "SUCCESSOR_SOCKET": repr(SUCCESSOR_SOCKET),
        "IDENTITY_PREFIXES": f"{{{', '.join(map(repr, _IDENTITY_PREFIXES))}}}",
        # The timeout of a forward-auth subrequest. It may be queued twice, and must then still connect and get its
        # response.
        "QUESTION_S": 2 * (queue_timeout_ms + defaults.FORWARD_AUTH_TIMEOUT_MS) // 1000,
    }
    head = "".join(f"local {name} = {value}\n" for name, value in constants.items())
    return route_entry.LUA_FIELDS + head + Path(__file__).with_name("access_checks.lua").read_text()
