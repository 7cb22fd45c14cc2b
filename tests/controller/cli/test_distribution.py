"""The client's wheel, and its installation from a real controller with curl, uv and pipx."""

from __future__ import annotations

import ast
import asyncio
import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import pytest

from controller import tables
from controller.admin.bootstrap.secrets import tls_certificate
from controller.cli import install
from controller.client.blocking import SyncControllerClient
from controller.daemon import ControllerSettings
from controller.model.endpoints.client import GET_CLIENT_FILE, GET_INSTALL_COMMANDS
from discovery.wire.errors import NotFound
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.services import TlsFiles
from discovery.wire.version import VERSION
from rootfs.build import client as client_build
from rootfs.build.python_layers import PYTHON_VERSION, pinned_requirements
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.conftest import KEY, running_controller_with
from tests.support import machine
from tests.support.memory_store import MemoryDiscovery
from vagrant.lab.sandbox import ROOT, sh

pytestmark = pytest.mark.real_time

PROJECT = tomllib.loads(client_build.PROJECT_FILE.read_text())["project"]
LIBRARY_MODULES = {"click", "dotenv", "h11", "msgspec", "wsproto", "yaml"}
EXTRA_MODULES = {"anyio", "mcp"}
SERVER_ONLY_IMPORTS = {("hostd.types.volumes", "rootfs.errors"), ("hostd.types.volumes", "rootfs.mounts")}
"""These are inside `check_mounts`, which only admission calls."""
CLIENT_PACKAGES = tuple(
    "controller/cli/ controller/client/ controller/model/ discovery/kit/ discovery/wire/ hostd/types/".split()
)
LOAD_EVERY_COMMAND = """
import sys
sys.path += sys.argv[1:]
from controller.cli.main import COMMANDS, main
sys.exit(any(main(["help", name]) for name in COMMANDS))
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return client_build.build_wheel(ROOT, tmp_path_factory.mktemp("wheel"))


def imported_modules(source: bytes) -> set[str]:
    """Return what a module imports anywhere, also inside functions."""
    modules = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            is_package = (ROOT / node.module.replace(".", "/")).is_dir()
            modules |= {f"{node.module}.{alias.name}" for alias in node.names} if is_package else {node.module}
    return modules


def test_wheel_has_no_server_code_and_imports_only_itself_and_its_libraries(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        sources = {name: archive.read(name) for name in archive.namelist() if ".dist-info/" not in name}
    assert wheel.name == f"hostd_client-{VERSION}-py3-none-any.whl"
    other_names = {name.partition("/")[2] for name in sources if not name.startswith(CLIENT_PACKAGES)}
    assert other_names <= {"__init__.py", "clock.py", "errors.py", "text.py", "types.py"}

    imports = {name[:-3].replace("/", "."): imported_modules(source) for name, source in sources.items() if source}
    available = sys.stdlib_module_names | LIBRARY_MODULES
    missing = {
        (importer, module)
        for importer, modules in imports.items()
        for module in modules - imports.keys()
        if module.partition(".")[0] not in available
        and not (importer.startswith("controller.cli.mcp") and module.partition(".")[0] in EXTRA_MODULES)
    }
    assert missing == SERVER_ONLY_IMPORTS, "avoid the import, or add a shared module to CLIENT_CODE_PATHS"
    unused = imports.keys() - set().union(*imports.values())
    assert not [module for module in unused if not module.startswith(("controller.cli.", "controller.model."))]


def test_every_command_loads_from_the_wheel_and_its_declared_libraries_alone(wheel: Path, tmp_path: Path) -> None:
    for requirement in PROJECT["dependencies"]:
        library = metadata.distribution(requirement.partition("==")[0])
        for name in {file.parts[0] for file in library.files or ()} & LIBRARY_MODULES:
            (tmp_path / name).symlink_to(str(library.locate_file(name)))
    assert {path.name for path in tmp_path.iterdir()} == LIBRARY_MODULES
    assert "flynn ps" in sh(sys.executable, "-I", "-S", "-c", LOAD_EVERY_COMMAND, str(wheel), str(tmp_path))


def test_client_pins_the_same_versions_as_the_server() -> None:
    assert set(PROJECT["dependencies"]) <= {entry.split()[0] for entry in pinned_requirements().values()}
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert PROJECT["optional-dependencies"] == {"mcp": extras["mcp"]}


@pytest.mark.slow
def test_wheel_is_reproducible(wheel: Path, tmp_path: Path) -> None:
    assert client_build.build_wheel(ROOT, tmp_path).read_bytes() == wheel.read_bytes()


@dataclass
class InstallSite:
    """A controller that serves `served_dir`, and a computer whose only package index is `home/index`."""

    api: SyncControllerClient[SyncHttpClient]
    line: str
    served_dir: Path
    home: Path

    def add_tool(self, name: str) -> None:
        (self.home / "bin" / name).symlink_to(Path(sys.executable).with_name(name))

    async def run(self, line: str) -> subprocess.CompletedProcess[str]:
        environment = {
            "HOME": str(self.home),
            "PATH": f"{self.home}/bin:{self.home}/.local/bin",
            "PIP_CONFIG_FILE": os.devnull,
            "PIPX_DEFAULT_BACKEND": "pip",
            "UV_NO_CONFIG": "1",
            **dict.fromkeys(("PIP_INDEX_URL", "UV_DEFAULT_INDEX"), (self.home / "index").as_uri()),
        }
        return await asyncio.to_thread(
            lambda: subprocess.run(line, shell=True, cwd=self.home, env=environment, capture_output=True, text=True)
        )


@pytest.fixture
async def site(discovery: MemoryDiscovery, wheel: Path, tmp_path: Path) -> AsyncIterator[InstallSite]:
    served_dir, home, pem_file = tmp_path / "served", tmp_path / "my home", tmp_path / "cert.pem"
    served_dir.mkdir()
    shutil.copy(wheel, served_dir)
    shutil.copy(install.__file__, served_dir)
    (home / "bin").mkdir(parents=True)
    for name in ("curl", "python3", "realpath", "dirname"):
        (home / "bin" / name).symlink_to(f"/usr/bin/{name}")
    (home / "argparse.py").write_text("raise SystemExit('imported from the working directory')")
    certificate = tls_certificate(["controller.example.test"])
    pem_file.write_text(certificate["certificate"] + certificate["private_key"])
    settings = ControllerSettings(
        keys=(KEY,),
        discoverd=discovery.address,
        port=0,
        bind_address="127.0.0.1",
        controller_id="test",
        client_dir=served_dir,
        tls=TlsFiles(pem_file, pem_file),
    )
    async with running_controller_with(settings) as controller:
        for step, output in {
            "cluster": {"domain": f"example.test:{controller.port}"},
            "controller-cert": certificate,
        }.items():
            await tables.BOOTSTRAP_OUTPUTS.put(controller.store.raw, step, output)
        api = SyncControllerClient(
            SyncHttpClient(f"https://127.0.0.1:{controller.port}", key=KEY, pin=certificate["pin"])
        )
        commands = await asyncio.to_thread(api.send, GET_INSTALL_COMMANDS())
        yield InstallSite(api, f"{commands.posix} --no-login", served_dir, home)


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """The part of the wheelhouse that this machine needs."""
    directory = tmp_path_factory.mktemp("libraries")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_build, "PLATFORMS", (f"manylinux2014_{os.uname().machine}",))
        patch.setattr(client_build, "PYTHON_VERSIONS", (PYTHON_VERSION,))
        client_build.wheelhouse_files(directory)
    return list(directory.rglob("*.whl"))


@pytest.mark.parametrize("tool", ["uv", pytest.param("pipx", marks=pytest.mark.slow)])
@pytest.mark.parametrize("source", ["cluster", "both", pytest.param("index", marks=pytest.mark.slow)])
async def test_line_installs_and_replaces_the_client(
    site: InstallSite, libraries: list[Path], tool: str, source: str
) -> None:
    def publish(file: Path) -> None:
        project_dir = site.home / "index" / file.name.partition("-")[0].replace("_", "-")
        project_dir.mkdir(parents=True)
        (project_dir / "index.html").write_text(f'<a href="{file.as_uri()}">{file.name}</a>')

    publish(site.home / "hostd_client-99-py3-none-any.whl")  # It does not exist, so choosing it would fail.
    for library in libraries:
        if source == "cluster" or (source == "both" and library.name.endswith("-any.whl")):
            shutil.copy(library, site.served_dir)
        else:
            publish(library)
    site.add_tool(tool)
    for _ in range(2):
        result = await site.run(f"{site.line} && flynn version")
        assert result.stdout.endswith(f"flynn {VERSION}\n"), result.stderr
        assert ("Using your package index" in result.stderr) == (source != "cluster"), result.stderr
        (module,) = site.home.glob(".local/**/lib/*/site-packages/discovery/wire/version.py")
        module.unlink()  # The second run must replace an installation that has the same version number.


@pytest.mark.needs(machine.PYTHON_3_15)
async def test_computer_with_python_3_15_needs_only_the_cluster(
    site: InstallSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_build, "PLATFORMS", (f"manylinux2014_{os.uname().machine}",))
    download_dir = tmp_path / "downloads"
    download_dir.mkdir()
    await asyncio.to_thread(client_build.wheelhouse_files, download_dir)
    for library in download_dir.rglob("*.whl"):
        shutil.copy(library, site.served_dir)

    # The command on the PATH can be a version manager's script, which needs more than this computer has.
    interpreter = sh("python3.15", "-c", "import sys; print(sys.executable)").strip()
    (site.home / "bin/python3").unlink()
    (site.home / "bin/python3").symlink_to(interpreter)
    site.add_tool("uv")

    result = await site.run(f"{site.line} && flynn version")
    assert result.stdout.endswith(f"flynn {VERSION}\n"), result.stderr
    assert "Using your package index" not in result.stderr
    assert list(site.home.glob(".local/**/lib/python3.15/site-packages/msgspec"))


async def test_nothing_is_installed_unless_both_pins_and_all_digests_match(site: InstallSite, wheel: Path) -> None:
    async def refusal(line: str) -> str:
        result = await site.run(line)
        assert (result.returncode, (site.home / ".local").exists()) == (1, False), result
        return result.stderr

    site.add_tool("uv")
    wrong_pin = "A" * 43 + "="
    assert "curl: (90)" in await refusal(site.line.replace(site.line.partition("sha256//")[2][:44], wrong_pin))
    assert "does not match the pin" in await refusal(site.line.replace(site.api.http.pin, wrong_pin))
    (site.served_dir / wheel.name).write_bytes(wheel.read_bytes() + b"changed")
    assert "does not match its digest" in await refusal(site.line)


async def test_only_the_listed_files_are_served(site: InstallSite) -> None:
    for name in ("../cert.pem", str(site.served_dir.parent / "cert.pem"), "missing.whl"):
        with pytest.raises(NotFound):
            await asyncio.to_thread(site.api.send, GET_CLIENT_FILE(name))


async def test_only_an_older_client_says_how_to_update(
    site: InstallSite, unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    http = site.api.http
    await asyncio.to_thread(unconfigured_flynn.ok, "cluster", "add", "-p", http.pin, "lab", http.address, KEY)
    for client_version, is_older in (("0.2.9", True), (VERSION, False), (f"{VERSION.partition('.')[0]}.100.0", False)):
        monkeypatch.setattr("controller.cli.session.VERSION", client_version)
        for args, status in ((["cluster", "installer"], 0), (["-a", "missing", "ps"], 66)):
            result = await asyncio.to_thread(unconfigured_flynn, *args)
            assert result.code == status
            assert ("`flynn cluster installer --update --cluster lab`" in result.err) == is_older
