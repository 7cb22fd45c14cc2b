"""The instances that are retained after their host's lease has expired."""

from __future__ import annotations

from discovery.types import Instance
from hostd.types.platform import HOST_SERVICE
from router.expired import RETENTION_S, ExpiredInstances


def test_new_instance_replaces_its_whole_service_but_a_host_only_itself() -> None:
    expired = ExpiredInstances()
    instances = [
        Instance(id=id, service=name, host="::1", port=1) for name in ("web", HOST_SERVICE, "db") for id in "ab"
    ]
    for now_s, instance in enumerate(instances):
        expired.add(instance, now_s)
    expired.discard_replaced_by(instances[0])
    expired.discard_replaced_by(instances[2])
    assert (expired.discard_old(RETENTION_S + 3), expired.all()) == (False, instances[3:])
    assert (expired.discard_old(RETENTION_S + 5), expired.all()) == (True, instances[5:])
