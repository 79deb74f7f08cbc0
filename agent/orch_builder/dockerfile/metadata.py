"""Instructions that change an image's configuration but not its files."""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace

from orch_builder.errors import DockerfileError
from orch_images.model import HealthCheck, ImageConfig
from orch_model.builds.dockerfile.parser import Instruction, json_list
from orch_model.builds.expand import ExpansionError, expand, expand_text
from orch_model.services.container_settings import signal_number
from orch_support.text import is_decimal
from orch_support.units import parse_duration_ms

DEFAULT_SHELL = ("/bin/sh", "-c")
#: The size limit for the environment, which the kernel also restricts. The same limit applies separately to the labels.
SETTINGS_CHARACTERS_MAX = 1024 * 1024
_PORT = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?\Z", re.IGNORECASE)
_HEALTH_FLAGS = {
    "interval": "interval_s",
    "timeout": "timeout_s",
    "start-period": "start_period_s",
    "start-interval": "start_interval_s",
}

type Fail = Callable[[str], DockerfileError]


def apply(
    config: ImageConfig, instruction: Instruction, variables: Mapping[str, str], *, escape: str, fail: Fail
) -> ImageConfig:
    """Applies a configuration instruction, such as ENV or CMD, and returns the new image configuration.

    The instruction must be one of `KEYWORDS`. `fail` creates an error that names the instruction's line.

    Raises:
        DockerfileError: a value is invalid.
    """

    def word(text: str) -> str:
        expander = expand_text if instruction.json_form else expand  # The JSON form has already lost its quotes.
        try:
            return expander(text, variables, escape=escape)
        except ExpansionError as error:
            raise fail(f"{instruction.keyword}: {error}") from error

    return _APPLIERS[instruction.keyword](config, instruction, word, fail)


def check(instruction: Instruction, *, escape: str, fail: Fail) -> None:
    """Validates a configuration instruction, such as EXPOSE, before the build starts.

    Instructions that contain variables are skipped, because their values are not known yet.

    Raises:
        DockerfileError: a value is invalid.
    """
    if instruction.keyword in KEYWORDS and "$" not in instruction.text:
        apply(ImageConfig(), instruction, {}, escape=escape, fail=fail)


type _Word = Callable[[str], str]


def environment_of(config: ImageConfig) -> dict[str, str]:
    """Returns the environment variables of an image configuration, as values by name."""
    parts = (item.partition("=") for item in config.env)
    return {name: value for name, _, value in parts}


def with_env(config: ImageConfig, pairs: Mapping[str, str]) -> ImageConfig:
    """Returns a copy of an image configuration with these environment variables added or replaced.

    Existing variables keep their position.
    """
    env = environment_of(config)
    env.update(pairs)
    return replace(config, env=tuple(f"{key}={value}" for key, value in env.items()))


def _env(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    used = sum(map(len, config.env))
    return with_env(config, _pairs(instruction, word, fail, used))


def _label(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    used = sum(len(key) + len(value) for key, value in config.labels.items())
    return replace(config, labels={**config.labels, **_pairs(instruction, word, fail, used)})


def _pairs(instruction: Instruction, word: _Word, fail: Fail, used: int) -> dict[str, str]:
    """Returns the keys and values of an ENV or LABEL instruction, with their variables expanded.

    `used` is the number of characters that the image's environment or labels already have. They count towards
    `SETTINGS_CHARACTERS_MAX`.
    """
    pairs: dict[str, str] = {}
    for key, value in zip(instruction.args[::2], instruction.args[1::2], strict=True):
        name = word(key)
        text = word(value)
        pairs[name] = text
        used += len(name) + len(text)
        if used > SETTINGS_CHARACTERS_MAX:
            raise fail(f"the image's {instruction.keyword} values total more than {SETTINGS_CHARACTERS_MAX} characters")
    return pairs


def _expose(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    ports = set(config.exposed_ports)
    for arg in instruction.args:
        for text in word(arg).split():
            match = _PORT.match(text)
            first = int(match.group(1)) if match else 0
            last = int(match.group(2) or first) if match else 0
            if not match or not 0 < first <= last <= 65535:
                raise fail(f"EXPOSE: {text!r} is not a port; write 80, 80/udp or 8000-8010/tcp")
            protocol = (match.group(3) or "tcp").lower()
            ports |= {f"{port}/{protocol}" for port in range(first, last + 1)}
    return replace(config, exposed_ports=tuple(sorted(ports)))


def _volume(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    paths = set(map(word, instruction.args))
    if not all(paths):
        raise fail("VOLUME: a path is empty; specify a directory")
    return replace(config, volumes=tuple(sorted({*config.volumes, *paths})))


def _cmd(config: ImageConfig, instruction: Instruction, _word: _Word, _fail: Fail) -> ImageConfig:
    return replace(config, cmd=command_of(config, instruction))


def _entrypoint(config: ImageConfig, instruction: Instruction, _word: _Word, _fail: Fail) -> ImageConfig:
    # As in Docker, ENTRYPOINT also resets an inherited CMD. The stage's build does that, because only it knows whether
    # the CMD was inherited.
    return replace(config, entrypoint=command_of(config, instruction))


def command_of(config: ImageConfig, instruction: Instruction) -> tuple[str, ...]:
    """Returns the argument list of a CMD, ENTRYPOINT or RUN instruction.

    The JSON form is returned as it is, and the shell form is prefixed with the image's shell.
    """
    if instruction.json_form:
        return instruction.args
    return (*(config.shell or DEFAULT_SHELL), instruction.args[0])


def _shell(config: ImageConfig, instruction: Instruction, _word: _Word, _fail: Fail) -> ImageConfig:
    return replace(config, shell=instruction.args)


def _user(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    user = word(instruction.args[0])
    if not user or len(user.split()) != 1:
        raise fail(f"USER: {user!r} is not a user; write a name or number, optionally with :group")
    return replace(config, user=user)


def _stop_signal(config: ImageConfig, instruction: Instruction, word: _Word, fail: Fail) -> ImageConfig:
    name = word(instruction.args[0])
    if not signal_number(name):
        raise fail(f"STOPSIGNAL: {name!r} is not a signal; write a name such as SIGTERM or a number")
    return replace(config, stop_signal=name)


def _maintainer(config: ImageConfig, instruction: Instruction, _word: _Word, _fail: Fail) -> ImageConfig:
    return replace(config, author=instruction.args[0])


def _healthcheck(config: ImageConfig, instruction: Instruction, _word: _Word, fail: Fail) -> ImageConfig:
    kind, _, rest = instruction.args[0].partition(" ")
    rest = rest.strip()
    if kind.upper() == "NONE" and not rest and not instruction.flags:
        return replace(config, healthcheck=HealthCheck(test=("NONE",)))
    if kind.upper() != "CMD" or not rest:
        raise fail("HEALTHCHECK takes CMD with a command, or NONE alone")
    json_form = json_list(rest)
    test = ("CMD", *json_form) if json_form else ("CMD-SHELL", rest)
    times = {
        _HEALTH_FLAGS[flag]: _health_time_s(text, flag, fail)
        for flag, text in instruction.flags.items()
        if flag != "retries"
    }
    retries = instruction.flags.get("retries", "0")
    if not (is_decimal(retries) and int(retries) < 1000):
        raise fail(f"HEALTHCHECK --retries={retries} is not a number from 0 to 999")
    return replace(config, healthcheck=HealthCheck(test=test, retries=int(retries) or None, **times))


def _health_time_s(text: str, flag: str, fail: Fail) -> float:
    try:
        return parse_duration_ms(text) / 1000
    except ValueError:
        raise fail(f"HEALTHCHECK --{flag}={text} is not a duration; write 30s, 1m30s or 500ms") from None


_APPLIERS: Mapping[str, Callable[[ImageConfig, Instruction, _Word, Fail], ImageConfig]] = {
    "CMD": _cmd,
    "ENTRYPOINT": _entrypoint,
    "ENV": _env,
    "EXPOSE": _expose,
    "HEALTHCHECK": _healthcheck,
    "LABEL": _label,
    "MAINTAINER": _maintainer,
    "SHELL": _shell,
    "STOPSIGNAL": _stop_signal,
    "USER": _user,
    "VOLUME": _volume,
}
KEYWORDS = frozenset(_APPLIERS)
