"""The runtime of real processes is recognized by its file, and never by its name."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from hostd.host.runtime_use import find_runtime_use
from hostd.types.images import RuntimeLocation, RuntimeUse

Starter = Callable[..., int]
WAITING_JS = "process.title = 'other'; console.log(); process.stdin.resume()"
WAITING_C = """
#include <unistd.h>
void Py_Initialize();
int main() { char c = 10; Py_Initialize(); write(1, &c, 1); read(0, &c, 1); }
"""


@pytest.fixture
def start() -> Iterator[Starter]:
    """Start a process that prints a line when it is ready, and that ends with its input."""
    with ExitStack() as stack:

        def start(*command: str | Path) -> int:
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert process.stdout is not None
            process.stdout.readline()
            return process.pid

        yield start


def test_copy_of_node_is_found_beside_the_layer(start: Starter, tmp_path: Path) -> None:
    node = Path(shutil.which("node") or "").resolve()
    location = RuntimeLocation(name="node", prefix=str(node.parent.parent))
    copy = shutil.copy(node, tmp_path / "server")
    shell = start(shutil.copy("/bin/sh", tmp_path / "node"), "-c", "echo; read line")
    on_layer = start(node, "-e", WAITING_JS)
    on_copy = start(copy, "-e", WAITING_JS)
    exited = 2**22 + 1
    assert find_runtime_use([shell, exited], location) == RuntimeUse(uses_layer=False)
    assert find_runtime_use([shell, on_layer], location) == RuntimeUse(uses_layer=True)
    assert find_runtime_use([on_layer, on_copy], location) == RuntimeUse(uses_layer=True, other_paths=(str(copy),))


@pytest.mark.needs_root
def test_embedded_python_is_found_by_its_library(start: Starter, tmp_path: Path) -> None:
    library = tmp_path / "layer/lib/libpython3.12.so.1.0"
    library.parent.mkdir(parents=True)
    subprocess.run(["cc", "-shared", "-o", library, "-xc", "-"], input=b"void Py_Initialize() {}", check=True)
    subprocess.run(
        ["cc", "-o", tmp_path / "uwsgi", "-xc", "-", "-xnone", library], input=WAITING_C.encode(), check=True
    )
    shutil.copytree(tmp_path / "layer", tmp_path / "newer")
    pids = [start(tmp_path / "uwsgi")]
    assert find_runtime_use(pids, RuntimeLocation(name="python", prefix=f"{tmp_path}/layer")).uses_layer
    use = find_runtime_use(pids, RuntimeLocation(name="python", prefix=f"{tmp_path}/newer"))
    assert use == RuntimeUse(uses_layer=False, other_paths=(str(library),))
