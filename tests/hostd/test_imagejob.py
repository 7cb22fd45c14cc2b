"""Tests of translating an image's configuration into a job spec."""

import signal

import pytest

from discovery.wire.errors import Invalid
from hostd import imagejob
from hostd.types.images import ImageDefaults
from hostd.types.network import Port


@pytest.mark.parametrize(
    ("entrypoint", "cmd", "args", "override", "expected"),
    [
        (("/e",), ("c",), (), None, ("/e", "c")),
        (("/e",), ("c",), ("a", "b"), None, ("/e", "a", "b")),
        ((), ("c",), (), None, ("c",)),
        (("/e",), ("c",), ("a",), "/own", ("/own", "a")),
        (("/e",), ("c",), (), "/own", ("/own",)),
        (("/e",), ("c",), ("a",), "", ("a",)),
    ],
)
def test_command_combines_entrypoint_cmd_and_overrides(
    entrypoint: tuple[str, ...],
    cmd: tuple[str, ...],
    args: tuple[str, ...],
    override: str | None,
    expected: tuple[str, ...],
) -> None:
    assert imagejob.command(ImageDefaults(entrypoint=entrypoint, cmd=cmd), args, override) == expected


def test_empty_command_is_rejected() -> None:
    with pytest.raises(Invalid, match="no default command"):
        imagejob.command(ImageDefaults(), ())


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("", 15),
        ("SIGQUIT", 3),
        ("quit", 3),
        ("9", 9),
        ("SIGRTMIN+3", signal.SIGRTMIN + 3),
        ("RTMAX-1", signal.SIGRTMAX - 1),
    ],
)
def test_stop_signal_is_converted_to_its_number(text: str, number: int) -> None:
    assert ImageDefaults(stop_signal=text).stop_signal_number() == number


@pytest.mark.parametrize("text", ["0", "65", "SIGNOTHING", "-1", "9999999999", "RTMIN+99", "²"])
def test_invalid_stop_signal_is_rejected(text: str) -> None:
    with pytest.raises(Invalid):
        ImageDefaults(stop_signal=text).stop_signal_number()


def test_exposed_ports_are_expanded_and_sorted() -> None:
    config = ImageDefaults(exposed_ports=("53/udp", "8080", "90-91/tcp"))
    udp = Port(number=53, protocol="udp")
    assert imagejob.exposed_ports(config) == (udp, Port(number=90), Port(number=91), Port(number=8080))


@pytest.mark.parametrize("text", ["", "0", "70000/tcp", "x", "9-1", "1-60000", "5/sctp"])
def test_invalid_port_is_rejected(text: str) -> None:
    with pytest.raises(Invalid):
        imagejob.exposed_ports(ImageDefaults(exposed_ports=(text,)))


def test_labels_are_prefixed_and_limited_in_size() -> None:
    config = ImageDefaults(
        labels={"app": "x", "long": "y" * 300, "a=b": "z"} | {f"k{i:03}": "v" * 200 for i in range(50)}
    )
    labels = imagejob.labels(config)
    assert labels["image.app"] == "x"
    assert all(key.startswith("image.") and "=" not in key for key in labels)
    assert sum(len(key) + len(value) for key, value in labels.items()) <= 2048


def test_unmounted_volumes_are_listed() -> None:
    config = ImageDefaults(volumes=("/data", "/srv/www", "/db"))
    assert config.unmounted_volumes(["/data", "/srv"]) == ("/db",)
    assert ImageDefaults(volumes=("/", "/sys/fs/cgroup")).unmounted_volumes([]) == ()
