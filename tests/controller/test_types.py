"""The rules that the controller's data types define."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.names import is_port
from controller.model.releases import NewRelease, ProcessType, common_volumes, initial_counts
from hostd.types.volumes import VolumeMount


def test_only_new_process_types_get_their_initial_count() -> None:
    processes = {"web": ProcessType(), "clock": ProcessType(), "worker": ProcessType(initial_count=2)}
    release = NewRelease(artifact_ids=("a",), processes=processes)
    assert (
        initial_counts(release, None)
        == initial_counts(release, replace(release, artifact_ids=()))
        == {"web": 1, "worker": 2}
    )
    assert initial_counts(release, replace(release, processes={"web": ProcessType()})) == {"worker": 2}
    assert initial_counts(replace(release, processes={"web": ProcessType(initial_count=0)}), None) == {}


def test_common_volumes_are_mounted_by_every_type_that_is_not_global() -> None:
    data, logs = (VolumeMount(name=name, path=f"/{name}") for name in ("data", "logs"))
    both = ProcessType(volumes=(data, logs))
    assert common_volumes([both, both, ProcessType(volumes=(data,)), ProcessType(is_global=True)]) == (data,)


def test_empty_command_or_entrypoint_is_an_override() -> None:
    assert ProcessType(command=()).has_override
    assert ProcessType(entrypoint=()).has_override
    assert not ProcessType(args=("a",)).has_override


def test_port_is_a_plain_number_from_1_to_65535() -> None:
    assert list(filter(is_port, ["", "0", "1", "080", "80a", "65535", "65536"])) == ["1", "65535"]
