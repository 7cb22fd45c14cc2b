"""A one-node cluster for trials, which another process can use while it stays up."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr
from pathlib import Path

from vagrant.lab.apps import set_up_user
from vagrant.lab.sandbox import Sandbox, open_sandbox


@contextmanager
def trial_node(held_dir: Path | None = None) -> Iterator[Sandbox]:
    """Install this checkout on a new node, or use the node that another process holds in `held_dir`.

    The script `enter` in the node's directory runs a command, such as `flynn ps`, as the node's user.
    """
    if held_dir:
        name, index = json.loads((held_dir / "node.json").read_text())
        yield Sandbox(name, index, held_dir)
        return
    with open_sandbox() as sandbox:
        with (sandbox.directory / "setup.log").open("w") as log, redirect_stderr(log):
            set_up_user(sandbox)
            up_result = sandbox.make("up")
            assert up_result.status == 0, up_result.text
            sandbox.run("flynn", "key-add")
        (sandbox.directory / "node.json").write_text(json.dumps([sandbox.name, sandbox.index]))
        variables = [f"{name}={value}" for name, value in sandbox.environment.items()]
        enter = shlex.join(["env", "-i", *variables, "nsenter", f"--net=/run/netns/{sandbox.name}", "--"])
        (sandbox.directory / "enter").write_text(f'#!/bin/sh\nexec {enter} "$@"\n')
        (sandbox.directory / "enter").chmod(0o700)
        yield sandbox
