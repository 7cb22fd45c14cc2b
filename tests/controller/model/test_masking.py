"""Which forms of a secret are hidden, and which text is left alone."""

from __future__ import annotations

import pytest

from controller.model.masking import MASKED_TEXT_CHARS_MAX, SECRETS_MAX, SecretMask, shorten_error, shorten_output
from discovery.wire.errors import Conflict, Remedy


def masked(text: str, **variables: str) -> str:
    mask = SecretMask()
    for name, value in variables.items():
        mask.add(name, value)
    return mask.apply(text)


@pytest.mark.parametrize(
    ("value", "printed"),
    [
        ('a b/"c"é12', 'a b/"c"é12'),
        ('a b/"c"é12', "a%20b%2F%22c%22%C3%A912"),
        ('a b/"c"é12', r"a b/\"c\"\u00e912"),
        ("123456789", "MTIzNDU2Nzg5"),
        ("-----BEGIN\r\n  c2VjcmV0\r\n-----END", "c2VjcmV0"),
        ("redis://:p%40ss@host", "p@ss"),
        ("https://host/path?api_key=abcd&a=1", "abcd"),
        ("Server=db;Password=hunter2;", "hunter2"),
        (r'{"a": {"private_key": "first\nsecond"}}', "second"),
    ],
)
def test_parts_and_encodings_are_hidden(value: str, printed: str) -> None:
    assert masked(f"<{printed}> {printed}", A=value) == "<(hidden:A)> (hidden:A)"


def test_short_values_are_hidden_only_if_they_are_credentials() -> None:
    assert masked("8080 4711", PORT="8080", CARD_PIN="4711", KEY="") == "8080 (hidden:CARD_PIN)"


def test_prefix_does_not_confirm_a_guess() -> None:
    assert masked("0123456789abcde", A="0123456789abcdef") == "0123456789abcde"


def test_overlapping_secrets_leave_no_remainder() -> None:
    assert masked("<0123456789abcdef>", A="0123456789", B="6789abcdef", C="12345678") == "<(hidden:A)>"


def test_text_with_too_many_matches_is_hidden_entirely() -> None:
    assert masked("visible " + "a" * 7000, A="\n".join("a" * length for length in range(8, 100))) == "(hidden)"


def test_unknown_tokens_and_url_passwords_are_hidden() -> None:
    assert masked(f"amqp://me:p@ss@host/ flynn_{'a' * 16}_{'b' * 64}") == "amqp://me:(hidden)@host/ (hidden)"


def test_shortening_never_leaves_half_of_a_secret() -> None:
    start = "x" * (MASKED_TEXT_CHARS_MAX - 5)
    assert masked(f"{start}0123456789 0123456789", A="0123456789") == f"{start}(hidden:A) [truncated]"
    assert shorten_output("the key=0123456789", 15) == "the [...]"


def test_too_many_secrets_are_an_error() -> None:
    with pytest.raises(Conflict):
        masked("", A="\n".join(f"{number:08}" for number in range(SECRETS_MAX)))


def test_each_build_argument_of_a_compose_service_is_hidden() -> None:
    assert masked("0123456789", DOCKERFILE_COMPOSE_ARGS='{"LICENSE": "0123456789"}').startswith("(hidden:")
    assert masked("text", DOCKERFILE_COMPOSE_ARGS="[") == "text"
    assert masked("RUN make everything", DOCKERFILE_COMPOSE_TEXT="RUN make everything") == "RUN make everything"


def test_shortened_error_has_the_last_lines_of_its_log_and_only_whole_remedies() -> None:
    long, short = (Remedy(purpose="fix it", command=command) for command in ("rm " + "file " * 100, "flynn restart"))
    lines = [f"line {number:035d}" for number in range(10)]
    cause = Conflict("word " * 100, reason="word " * 50, log=lines, remedies=[long, short])
    error = shorten_error(Conflict.wrapping(cause, "it failed: ").to_body(), 100)
    assert error.reason
    assert error.reason.startswith("it failed: word")
    assert max(len(error.message), len(error.reason)) <= 100
    assert (error.log, error.remedies) == (tuple(lines[-2:]), (short,))
