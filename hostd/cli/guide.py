"""`hostd guide`: read the guides of the installed version. It needs neither a daemon nor root."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand
from discovery.wire.errors import NotFound
from rootfs.build.guides import guides_dir


@click.command("guide", cls=CliCommand, example="hostd guide troubleshooting")
@click.argument("name", required=False, help="A guide's name. Without one, all are listed.")
def show_guide(name: str | None) -> None:
    """Show a guide, also while the cluster is down.

    The dashboard has the same guides, with their pictures.
    """
    directory = guides_dir()
    paths = {str(path.relative_to(directory).with_suffix("")): path for path in directory.rglob("*.md")}
    if not name:
        for guide_name, path in sorted(paths.items()):
            title = path.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
            print(f"{guide_name:30} {title}")
        return
    path_name = name.removesuffix(".md")  # The guides refer to each other by their file names.
    if path_name not in paths:
        raise NotFound(f"guide {name[:80]!r} not found", hint="`hostd guide` lists them")
    click.echo_via_pager(paths[path_name].read_text(encoding="utf-8"))
