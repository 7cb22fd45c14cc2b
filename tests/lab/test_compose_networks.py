"""A compose project on two nodes, whose services have separate networks and share a volume across three images."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.lab.support import join_serving_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.registry import open_registry

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]

SERVICES = """
services:
  app:
    build: {context: app, args: [IMAGE]}
    user: "1000"
    command: sh -c 'echo upload >/media/upload; exec httpd -f -p 8080 -h /www'
    volumes: [media:/media]
    environment: {REDIS_URL: "redis://cache:6379"}
    labels: {flynn.routes: 8080=proxy/api}
  proxy:
    build: {context: proxy, args: [IMAGE, "WORD=${WORD:-one}"]}
    ports: ["80:8080"]
    volumes: ["media:/www/media:ro"]
  reader: {image: $IMAGE, volumes: [media:/media]}
  queue: {image: $IMAGE, scale: 2}
  cache: {image: redis, ports: ["6379"]}
volumes: {media: {}}
"""
NETWORKS = """
services:
  proxy: {networks: [front]}
  app: {networks: [front, back]}
  reader: {networks: [back]}
  queue: {networks: [back]}
  cache: {networks: [back]}
networks: {front: {}, back: {internal: true}}
"""
FILES = {
    "compose.yaml": SERVICES,
    "app/Dockerfile": "ARG IMAGE\nFROM $IMAGE\n"
    "RUN mkdir -p /media /www/api && echo seed >/media/seed && chown -R 1000 /media && echo api >/www/api/index.html",
    "proxy/Dockerfile": "ARG IMAGE\nFROM $IMAGE\nARG WORD\nRUN echo $WORD >/www/index.html",
}
PROBE = 'for target; do nc -w 3 $target -e true && echo "=open" || echo "=closed"; done'


@dataclass
class LabProject:
    node: Machine

    def write(self, name: str, text: str) -> None:
        self.node.run("install", "-D", "/dev/stdin", f"/root/shop/{name}", stdin=text)

    def up(self, *variables: str) -> str:
        return self.node.run("env", *variables, "flynn", "compose", "up", "-y", cwd="/root/shop", timeout_s=1200)

    def get(self, *paths: str) -> list[str]:
        return self.node.run("curl", "-sS", *(f"http://shop-proxy.localhost{path}" for path in paths)).split()

    def jobs(self, app: str) -> list[Any]:
        return [job for job in json.loads(self.node.run("flynn", "-a", app, "ps", "--json")) if job["state"] == "up"]

    def probe(self, app: str, job: str, *targets: str) -> list[bool]:
        """Return whether a job can connect to each `HOST PORT`."""
        output = self.node.run("flynn", "-a", app, "exec", job, "--", "sh", "-c", PROBE, "probe", *targets)
        return [word == "=open" for word in output.split() if word.startswith("=")]


@pytest.fixture(scope="module")
def project(lab: Lab, node: Machine) -> Iterator[LabProject]:
    join_serving_node(lab, node)
    with open_registry(lab.gateway) as registry:
        node.run("flynn", "registry", "add", registry.address, "--insecure")
        result = LabProject(node)
        for name, text in (FILES | {".env": f"IMAGE={registry.add('tiny')}"}).items():
            result.write(name, text)
        result.up()
        yield result


def test_three_images_share_a_volume_and_a_domain(project: LabProject, node: Machine) -> None:
    assert project.get("/", "/api/", "/media/seed", "/media/upload") == ["one", "api", "seed", "upload"]
    script = "cat /www/index.html; stat -c %u /media/upload"
    assert node.run("flynn", "-a", "shop-proxy", "exec", "reader", "--", "sh", "-c", script).split() == ["tiny", "1000"]
    assert "No changes" in project.up()


def test_networks_are_announced_and_apply_to_running_jobs_on_both_nodes(project: LabProject, lab: Lab) -> None:
    def queue_addresses() -> list[str]:
        jobs = project.jobs("shop-queue")
        assert {job["host_id"] for job in jobs} == {"a", "b"}
        return [f"{job['host_ip']} {job['ports'][0]}" for job in jobs]

    def is_open_to_hello() -> bool:
        script = " || ".join(f"(: <>/dev/tcp/{address.replace(' ', '/')})" for address in queue_addresses())
        return "open" in project.node.run(
            "flynn", "-a", "hello", "run", "--", "bash", "-c", f"{script} && echo open; :"
        )

    with socket.create_server((lab.gateway, 8514)):
        outside = f"{lab.gateway} 8514"
        assert project.probe("shop-proxy", "web", "cache 6379", *queue_addresses()) == [True] * 3
        assert (project.probe("shop-proxy", "reader", outside), is_open_to_hello()) == ([True], True)
        project.write("compose.override.yaml", NETWORKS)
        assert re.search(r"networks\.queue: .* -> .*shop_back", project.up())
        targets = (outside, "app 8080", "proxy 8080", "cache 6379", *queue_addresses())
        assert project.probe("shop-proxy", "app", *targets) == [True] * 6
        assert project.probe("shop-proxy", "web", *targets) == [True] * 3 + [False] * 3
        assert project.probe("shop-proxy", "reader", *targets) == [False, True, False] + [True] * 3
        for job in project.jobs("shop-queue"):
            assert project.probe("shop-queue", job["id"], outside, "app 8080") == [False, True]
    assert not is_open_to_hello()
    assert "network shop_back" in project.node.run("flynn", "-a", "shop-queue", "network", "allow", "hello")
    wait_until("the allowed app connects", is_open_to_hello)


def test_rollback_restores_an_image_and_keeps_the_data_and_networks(project: LabProject, node: Machine) -> None:
    project.up("WORD=two")
    assert project.get("/") == ["two"]
    node.run("flynn", "-a", "shop-proxy", "release", "rollback", "-y", timeout_s=600)
    assert project.get("/", "/api/", "/media/seed") == ["one", "api", "seed"]
    assert project.probe("shop-proxy", "web", "app 8080", "queue 8080") == [True, False]


def test_backup_restores_the_shared_volume_and_every_image(project: LabProject, node: Machine) -> None:
    node.run("hostd", "backup", "/root/backup", timeout_s=600)
    node.run("flynn", "-a", "shop-proxy", "exec", "reader", "--", "rm", "/media/seed")
    node.run("hostd", "restore", "--app", "shop-proxy", "--overwrite", "/root/backup", timeout_s=600)
    wait_until("it serves", lambda: project.get("/", "/api/", "/media/seed") == ["one", "api", "seed"], 120)
    assert project.probe("shop-proxy", "web", "app 8080", "queue 8080") == [True, False]
