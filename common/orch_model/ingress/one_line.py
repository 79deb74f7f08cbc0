"""Parses the one-line syntax for routes that command-line flags and service labels use."""

import re
from collections.abc import Container, Iterable, MutableSequence
from itertools import pairwise
from typing import Final

from orch_model.ingress.options import ROUTE_OPTIONS, SECRET, ListOf, RouteOption, access_rule_words
from orch_model.ingress.parsing import parse_address
from orch_model.old_keys import NEW_NAMES, old_key_problem
from orch_model.x_orch_syntax import keyed_values
from orch_proto.types_pb2 import Route
from orch_support.text import did_you_mean

_ACCESS_RULE_KEYS: Final = [name for name, option in ROUTE_OPTIONS.items() if option.is_access_rule]
#: A word ends at a comma or a space, except between double quotes.
_WORD: Final = r'(?:"[^"]*"|[^\s,"])+'


def set_routes(routes: MutableSequence[Route], text: str) -> None:
    """Parses routes in the one-line syntax, and replaces the contents of `routes` with them.

    Raises:
        ValueError: the text is not valid.
    """
    parsed = parse_routes(text)
    if routes or parsed:
        del routes[:]
        routes.extend(parsed)


def parse_routes(text: str) -> list[Route]:
    """Parses a list of routes in the one-line syntax of flags and labels.

    An example is ``shop.example.com/api,port=8080 www.example.com,redirect=shop.example.com``. A value with commas or
    spaces needs double quotes, as in ``rate_limit="/login 5/m"``. Between them, a double quote is written twice.

    Raises:
        ValueError: the text is not valid.
    """
    if problem := old_key_in_line(text, ROUTE_OPTIONS):  # first, because other errors may quote a part of a password
        raise ValueError(problem)
    words = _split_words(text)
    _check_bare_words(text)
    if words and "=" not in words[0]:
        words[0] = f"host={words[0]}"  # the first word is a host, even if an option has the same name
    routes: list[Route] = []
    for key, value in keyed_values(words, "host", ("host", *ROUTE_OPTIONS)):
        if key == "host":
            host, path = parse_address(value)
            routes.append(Route(host=host, path=path))
        elif routes:
            _set_option(routes[-1], ROUTE_OPTIONS[key], value)
        else:
            raise ValueError("a route starts with its host")
    return routes


def old_key_in_line(text: str, known: Container[str]) -> str:
    """Returns the message that refuses the first ``KEY=VALUE`` in a line whose key is an old name, or else ""."""
    keys = (word.replace('"', "").partition("=")[0] for word in re.findall(_WORD, text) if "=" in word)
    return next(filter(None, (old_key_problem(key, known) for key in keys)), "")


def hosts_with_other_access_rules(routes: Iterable[Route], text: str) -> list[str]:
    """Returns the hosts whose access rules differ between `routes` and the one-line routes in `text`.

    Only hosts that occur in both are compared. If the text is not valid, the result is empty.
    """
    try:
        written = {route.host: access_rule_words(route) for route in parse_routes(text) if not route.path}
    except ValueError:
        return []
    actual = {route.host: access_rule_words(route) for route in routes if not route.path}
    return sorted(host for host in actual.keys() & written.keys() if actual[host] != written[host])


def _split_words(text: str) -> list[str]:
    """Splits a line into words, and removes their quotes. Raises ValueError if a quote is not closed."""
    if text.count('"') % 2:
        raise ValueError('a double quote is not closed; write "" for one that belongs to a value')
    words = re.findall(_WORD, text)
    return [re.sub(r'"((?:[^"]|"")*)"', lambda found: found[1].replace('""', '"'), word) for word in words]


def _check_bare_words(text: str) -> None:
    """Raises ValueError for a word without ``key=`` that was probably meant as an option or a further value.

    Such a word would be read as the host of a new route. The access rules after it would then apply to that route, and
    leave the intended host open.
    """
    has_access_rules = any(word.partition("=")[0] in _ACCESS_RULE_KEYS for word in _split_words(text))
    for (_, previous), (comma, word) in pairwise(re.findall(rf"(,\s*)?({_WORD})", text)):
        if _may_continue(previous, word):
            advice = 'put a value with spaces or commas in double quotes, as in rate_limit="/login 5/m"'
            raise ValueError(f"{word!r} has no key: {advice}")
        if problem := old_key_problem(word, ROUTE_OPTIONS):
            raise ValueError(problem)
        if word in ROUTE_OPTIONS:
            raise ValueError(f"{word} needs a value: write {word}={ROUTE_OPTIONS[word].syntax.metavar}")
        if not comma or "=" in word:
            continue
        if word == "h2c":
            raise ValueError("h2c has no key: write protocol=h2c")
        if has_access_rules:
            advice = "repeat the key for each value (allow_ips=A,allow_ips=B), and put only a space between routes"
            raise ValueError(f"{word!r} has no key: {advice}")
        if "." not in word and (hint := did_you_mean(word, _ACCESS_RULE_KEYS)):
            raise ValueError(f"{word!r} is unknown: {hint}")
        for old, new in NEW_NAMES.items():
            if "." not in word and new in _ACCESS_RULE_KEYS and did_you_mean(word, [old]):
                raise ValueError(f'{word!r} is unknown: did you mean "{new}"?')


def _may_continue(previous: str, word: str) -> bool:
    """Returns whether `word` looks like the rest of a value in `previous` that should have been quoted."""
    if "=" in word or word in ROUTE_OPTIONS:
        return False
    takes_spaces = previous.startswith(("redirects=", "headers=", "rate_limit=")) and not previous.endswith('"')
    looks_like_host = "." in word.partition("/")[0]
    return takes_spaces and (previous.endswith(":") or not looks_like_host)


def _set_option(route: Route, option: RouteOption, text: str) -> None:
    if option.closes_host and not text:
        raise ValueError(f"{option.name} is empty: give it a value, or remove it to open the host")
    if option.closes_host and not isinstance(option.syntax, ListOf) and option.texts(route):
        raise ValueError(f"{route.host} has {option.name} twice: remove one")
    # The text may be a password, so the message must not quote it.
    if option.syntax is SECRET and (":" in text or "/" in text):
        raise ValueError(f"{option.name} takes the name of {option.help}: see orch secret create --help")
    try:
        value = option.syntax.parse(text)
    except ValueError as error:
        raise ValueError(f"{option.name}={text}: {error}") from error
    if isinstance(value, dict) and (repeated := [name for name in value if name in getattr(route, option.field)]):
        raise ValueError(f"{route.host} has {repeated[0]} twice in {option.name}: remove one")
    option.store(route, value)
