"""A release file is reproducible, and installs on minimal systems without a compiler, PyPI or npm."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from rootfs.build import recipes
from rootfs.build.images import CACHE_DIR
from tests.e2e.support import USER_SETUP
from tests.support.releases import KEY_FILE, checkout_copy, download_site, release_file
from vagrant.lab.fresh_debian import debian_command, fresh_debian
from vagrant.lab.sandbox import Sandbox, network_state, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(2400)]

BECOME_UBUNTU_SCRIPT = """
packaging/provision.sh packages # Ubuntu's own archive would have these
rm -rf /etc/os-release /etc/apt/sources.list* /etc/apt/trusted.gpg.d/* /usr/share/keyrings/* /var/lib/apt/lists/*
printf 'PRETTY_NAME="Ubuntu 24.04.3 LTS"\\nID=ubuntu\\nVERSION_ID="24.04"\\nVERSION_CODENAME=noble\\n' >/etc/os-release
"""
DEPLOY_SCRIPT = """
cp -r /opt/hostd/venv/source/examples/static ~/hello
cd ~/hello
git init -q -b main
git add .
git commit -q -m Hello
flynn key-add
flynn create hello
git push flynn main
curl -fsS http://hello.localhost/ | cmp - "$(find . -name index.html)"
hostd image prune
flynn resource add postgres
flynn pg psql -- -c 'SELECT version()'
hostd kit accept-risk
hostd doctor
[ -z "$(which cc gcc musl-gcc npm)" ]
[ -z "$(find /var/cache/hostd /var/tmp -name '*.tar.zst' -o -name 'hostd-unpack-*')" ] # nothing was built or left
"""


def block_package_indexes(sandbox: Sandbox) -> None:
    """Let only DNS and plain HTTP leave for the Internet. That suffices for Debian's archive."""
    rule = f"oifname eth0 ip daddr != {sandbox.gateway} tcp dport != {{ 53, 80 }} drop"
    sandbox.run("nft", f"table inet offline {{ chain out {{ type filter hook postrouting priority 0; {rule}; }}; }}")
    probe = (sys.executable, "-m", "pip", "index", "versions", "--no-cache-dir", "--retries=0", "--timeout=2", "click")
    assert sandbox.try_run(*probe, environment={"PIP_CONFIG_FILE": os.devnull}).status != 0


@pytest.mark.parametrize(
    ("suite", "is_ubuntu", "last_step"),
    [
        pytest.param("bookworm", False, "sh ~/hostd-*.run", id="debian-12", marks=pytest.mark.campaign),
        pytest.param("trixie", False, "hostd patch --reboot never", id="debian-13"),
        pytest.param("trixie", True, "hostd image build --fresh valkey", id="ubuntu", marks=pytest.mark.campaign),
    ],
)
def test_minimal_system_installs_the_release_and_serves_an_app(suite: str, is_ubuntu: bool, last_step: str) -> None:
    path = release_file()
    with fresh_debian(suite, packages=()) as sandbox, download_site(path.parent, sandbox.gateway) as url:
        block_package_indexes(sandbox)
        before = network_state(sandbox.name)
        if is_ubuntu:
            install = f"{BECOME_UBUNTU_SCRIPT}\ncd\ncurl -fsS {url}/install.sh | sh -s {url}/{path.name}"
        else:
            sh("cp", str(path), str(sandbox.directory / "files/root"))
            install = f"cd\nsh {path.name}"
        script = "\n".join([install, USER_SETUP, DEPLOY_SCRIPT, last_step, "hostd down"])
        result = sandbox.run(*debian_command(sandbox, "bash", "-ec", script, has_cache=False), timeout_s=1800)
        assert "PostgreSQL 17" in result.out
        pinned_key = (sandbox.directory / "files/opt/hostd/release-key.pub").read_text()
        assert pinned_key.split() == KEY_FILE.with_suffix(".pub").read_text().split()
        assert network_state(sandbox.name) == before


@pytest.mark.campaign
def test_two_builds_on_the_same_debian_layers_give_the_same_bytes(tmp_path: Path) -> None:
    release_file()  # fills the shared cache
    checksums = []
    for umask in ("022", "077"):
        cache_dir = tmp_path / umask
        cache_dir.mkdir()
        for name in (name for name, recipe in recipes.load().items() if recipe.is_in_release):
            sh("cp", *map(str, CACHE_DIR.glob(f"{name}-*")), str(cache_dir))
        with checkout_copy() as checkout:  # with its own path, file times and virtual environment
            options = f"FOR_TEST=1 KEY={KEY_FILE} IMAGE_CACHE={cache_dir} AUDIT=skip"
            make = f"umask {umask}; make -C {checkout} release {options}"
            sh("sh", "-c", f"{make} && cd {checkout}/dist && sha256sum --check SHA256SUMS", timeout_s=1800)
            checksums.append((checkout / "dist/SHA256SUMS").read_text())
    assert f"{os.uname().machine}.run" in checksums[0]
    assert ".whl" in checksums[0]
    assert checksums[0] == checksums[1]
