"""Measure pushes of a one-line change to the Django app, beside release 1.0.0 and with a recovery kit.

Three nodes run at once: this checkout with a kit and without one, and the release. The release first has no kit, so
that its failure to reuse dependencies from a bucket does not count in the comparison of rollouts.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path

from bench.idle import running_platform
from bench.measure import BASELINE_RELEASE, Row, interleave, row
from bench.push_change import PushTimeline, ShopRepository
from bench.support.s3 import running_s3
from vagrant.lab.releases import export_release

BASELINE = f"release {BASELINE_RELEASE}"
WITH_KIT, WITHOUT_KIT = "hostd with a kit", "hostd without a kit"


def compare(shops: Mapping[str, ShopRepository], web_count: int, rounds: int) -> dict[str, list[PushTimeline]]:
    """Push to each node in turn, and print its last timeline. Raises `RuntimeError` if our nodes drop a request."""
    for shop in shops.values():
        shop.scale(web_count)
    samples = interleave({name: shop.push_change for name, shop in shops.items()}, rounds)
    for name, pushes in samples.items():
        print(f"push_kit: the last push to {name}, with web={web_count}\n{pushes[-1].format()}", flush=True)
        if name != BASELINE and (failed_count := sum(push.failed_request_count for push in pushes)):
            raise RuntimeError(f"{failed_count} requests to {name} failed during its pushes")
    return samples


def measure(rounds: int) -> list[Row]:
    """Return the rows `push_three_web`, `push_kit_release` and `push_kit_cost`."""
    with (
        tempfile.TemporaryDirectory(prefix="hostd-release-") as directory,
        running_platform(export_release(BASELINE_RELEASE, Path(directory)), "b") as baseline,
        running_platform(suffix="k") as with_kit,
        running_platform() as without_kit,
        running_s3(with_kit.gateway) as bucket,
    ):
        shops = {}
        for name, lab in {WITH_KIT: with_kit, WITHOUT_KIT: without_kit, BASELINE: baseline}.items():
            lab.run("flynn", "key-add")
            if lab is with_kit:
                lab.run("hostd", "kit", "setup", *bucket.arguments, environment=bucket.environment)
            shops[name] = ShopRepository(lab, "django")
        rollouts = compare({name: shops[name] for name in (WITHOUT_KIT, BASELINE)}, 3, rounds)
        baseline.run("hostd", "kit", "setup", *bucket.arguments, environment=bucket.environment)
        builds = compare(shops, 1, rounds)
    switched_s = {name: [push.switched_s for push in pushes] for name, pushes in rollouts.items()}
    first_s = {name: [push.first_new_answer_s for push in pushes] for name, pushes in builds.items()}
    return [
        row("push_three_web", switched_s[WITHOUT_KIT], switched_s[BASELINE], BASELINE, "s"),
        row("push_kit_release", first_s[WITH_KIT], first_s[BASELINE], BASELINE, "s"),
        row("push_kit_cost", first_s[WITH_KIT], first_s[WITHOUT_KIT], "without a kit", "s"),
    ]
