"""Create projects with the newest scaffolders, push them, and use them in Chromium. See docs/reference/scaffolds.md."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from pathlib import Path

from tests.scaffolds.node import trial_node
from tests.scaffolds.projects import ScaffoldSpec, base_images, create_project, read_scaffolds
from tests.scaffolds.trial import TrialOutcome, TrialProject, TrialResult, result_table, try_project
from tests.scaffolds.visitor import NoteForm
from vagrant.lab.registry import mirrored_stand_ins
from vagrant.lab.sandbox import ROOT, Sandbox

UNUSABLE_MAX = 2
"""Of all projects. Selected projects must all be usable."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.scaffolds", description=__doc__)
    parser.add_argument("name", nargs="*", help="try only these projects")
    parser.add_argument("--hold", action="store_true", help="only start a node, and keep it until interrupted")
    parser.add_argument("--node", type=Path, metavar="DIR", help="use the node that --hold has started")
    parser.add_argument("--keep", action="store_true", help="do not delete the apps from that node")
    parser.add_argument("--create", type=Path, metavar="DIR", help="only create the projects, in this directory")
    parser.add_argument("--results", type=Path, metavar="DIR", default=ROOT / "build/scaffolds")
    return parser


def _try_scaffold(sandbox: Sandbox, name: str, spec: ScaffoldSpec, results_dir: Path, keeps_app: bool) -> TrialResult:
    with tempfile.TemporaryDirectory() as parent_dir:
        directory = Path(parent_dir, name)
        try:
            project = TrialProject(
                name=f"notes-{name}",  # A framework's own name could change what hostd detects.
                directory=directory,
                scenario=NoteForm(spec.form_path, has_storage=bool(spec.database)),
                providers=["postgres"] if spec.database == "postgres" else [],
                changed_file=spec.changed_file,
                versions=create_project(name, spec, directory),
            )
            with mirrored_stand_ins(sandbox, base_images(directory)):
                return try_project(sandbox, project, results_dir, keeps_app=keeps_app)
        except AssertionError as error:
            print(error, file=sys.stderr)
            return TrialResult(name=f"notes-{name}", failures=["the trial could not be set up; see the error above"])


def main() -> int:
    parser, scaffolds = _parser(), read_scaffolds()
    arguments = parser.parse_args()
    if unknown := set(arguments.name) - set(scaffolds):
        parser.error(f"there is no project {min(unknown)}. The projects are: {', '.join(scaffolds)}")
    if os.geteuid() != 0:
        parser.error("the test creates namespaces and cgroups. Run: sudo make scaffolds")
    names = arguments.name or list(scaffolds)
    if arguments.create:
        for name in names:
            print(name, create_project(name, scaffolds[name], arguments.create / name), flush=True)
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results_dir, results = arguments.results.resolve(), []
    with trial_node(arguments.node) as sandbox:
        if arguments.hold:
            print(f"The node is up. Run: {parser.prog} --node {sandbox.directory} NAME", flush=True)
            signal.pause()
        for name in names:
            result = _try_scaffold(sandbox, name, scaffolds[name], results_dir, arguments.keep)
            print(f"{name:15} {result.outcome:18}", *result.failures[-1:], flush=True)
            results.append(result)
    print(f"\n{result_table(results)}The outputs and screenshots are in {results_dir}.")
    unusable_count = sum(result.outcome == TrialOutcome.NOT_USABLE for result in results)
    return int(unusable_count > (0 if arguments.name else UNUSABLE_MAX))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
