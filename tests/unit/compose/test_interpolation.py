"""Variable interpolation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_compose.syntax.interpolation import InterpolationError, Variables, substitute
from support.compose.loading import container, load, service, service_problems

VALUES = {"SET": "v", "EMPTY": "", "W": "w"}


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("$SET ${SET}", "v v"),
        ("$UNSET|${UNSET}", "|"),
        ("${UNSET:-d} ${EMPTY:-d} ${SET:-d}", "d d v"),
        ("${UNSET-d} ${EMPTY-d}|", "d |"),
        ("${SET:+a} ${UNSET:+a} ${EMPTY:+a}|", "a  |"),
        ("${EMPTY+a}", "a"),
        ("${SET:?m} ${EMPTY?m}", "v "),
        ("${UNSET:-${W}}", "w"),
        ("${UNSET:-${NO:-x}}", "x"),
        ("${UNSET:-a ${W} b}", "a w b"),
        ("$$", "$"),
        ("$$SET", "$SET"),
        ("${UNSET:-$$x}", "$x"),
        ("$", "$"),
        ("a$", "a$"),
        ("$1", "$1"),
        ("$(cmd)", "$(cmd)"),
        ("$SET_x", ""),
        ("${SET}_x", "v_x"),
        ("${SET:-${NO:?unused}}", "v"),
    ],
)
def test_forms(text: str, result: str) -> None:
    """Every expression in the Compose Specification has the same result as in Compose."""
    assert substitute(text, Variables(VALUES)) == result


@pytest.mark.parametrize(
    "text", ["${1}", "${}", "${V", "${V:3}", "${V/x/y}", "${V.x}", "${UNSET:?m}", "${EMPTY:?m}", "${UNSET?m}"]
)
def test_invalid_expressions_and_missing_variables_fail(text: str) -> None:
    """Invalid syntax and unset required variables are errors."""
    with pytest.raises(InterpolationError):
        substitute(text, Variables(VALUES))


@given(st.text(alphabet=st.characters(exclude_characters="$"), max_size=40))
def test_text_without_dollar_is_unchanged(text: str) -> None:
    """Text without a dollar sign is unchanged."""
    assert substitute(text, Variables({})) == text


@given(st.text(max_size=40))
def test_escaped_text_round_trips(text: str) -> None:
    """Doubling the dollar signs protects any text from interpolation."""
    assert substitute(text.replace("$", "$$"), Variables({"a": "b"})) == text


def test_required_variable_names_file_line_and_message() -> None:
    """An unset ``${V:?message}`` reports the file, line, attribute and message."""
    assert service_problems("hostname: ${HOST:?give a host}") == [
        (
            "a.yml:4: services.web.hostname: the variable HOST is not set; give a host; "
            "set it in the environment or in .env, or store it with `orch env set STACK HOST=…`"
        )
    ]


def test_an_unset_variable_is_warned_about_once() -> None:
    """An unset variable expands to an empty string, with one warning however often it is used."""
    loaded = load("services: {a: {image: x, environment: {A: $V, B: $V}}, b: {image: x, labels: {l: $V}}}")
    assert [str(item).split(";")[0] for item in loaded.warnings] == [
        "a.yml:1: services.a.environment.A: the variable V is not set"
    ]


def test_typed_attributes_accept_variables() -> None:
    """Numbers, booleans, octal modes and ports may come from variables."""
    spec = service("read_only: $T\nports: ['${P}:80']\ndeploy: {replicas: $N}", env={"T": "yes", "P": "8080", "N": "4"})
    assert spec.task.container.read_only_root
    assert spec.endpoint.ports[0].published_port == 8080
    assert spec.mode.replicated.replicas == 4


def test_an_empty_variable_is_named_where_a_value_is_missing() -> None:
    """When a value is wrong because a variable is empty, the message names the variable."""
    assert "variable DATA is not set" in service_problems("volumes: ['$DATA:/data']")[0]
    assert "variable N is not set" in service_problems("deploy: {replicas: $N}")[0]


def test_environment_overrides_dotenv() -> None:
    """The environment takes precedence over .env."""
    env = container(
        "environment: {A: $A, B: $B, C: }", files={".env": "A=file\nB=file\nC=file\n"}, env={"A": "shell"}
    ).env
    assert list(env) == ["A=shell", "B=file", "C=file"]


@pytest.mark.parametrize(
    ("body", "note"),
    [
        ("x-orch: {idle_after: '${IDLE:-}'}", "the variable IDLE is not set or is empty; 0 turns it off"),
        ("deploy: {replicas: $BAD}", "$BAD"),
        ("ports: ['${PORT:-80}', '$BAD:80']", "$BAD"),
        ("networks: [$BAD]", "$BAD"),
        ("volumes: ['$BAD:/data']", "$BAD"),
        ("deploy: {labels: [orch.idle_after=$BAD]}", "$BAD"),
        ("deploy: {labels: {orch.idle_after: $BAD}}", "$BAD"),
    ],
)
def test_a_refused_value_names_its_variable(body: str, note: str) -> None:
    """It does not matter whether the variable is set, or has a default."""
    assert note in service_problems(body, env={"BAD": "bad"})[0]
