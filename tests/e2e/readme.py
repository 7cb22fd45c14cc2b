"""Run the README's commands. `python -m tests.e2e.readme` regenerates docs/terminal-session.svg and needs root."""

from __future__ import annotations

import argparse
import html
import re
import shlex

from vagrant.lab.sandbox import ROOT, open_sandbox

README_PATH = ROOT / "README.md"
PICTURE_PATH = ROOT / "docs" / "terminal-session.svg"
DATABASE_COMMAND = "flynn resource add postgres"
TIMEOUT_S = 1500.0
COLUMNS, LINE_HEIGHT_PX, MARGIN_PX = 92, 17, 18
SVG_STYLE = """\
text { font: 12px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; fill: #59636e; white-space: pre }
rect { fill: #f6f8fa; stroke: #d1d9e0 } .typed { fill: #1f2328; font-weight: 600 } .good { fill: #1a7f37 }
@media (prefers-color-scheme: dark) {
  text { fill: #9198a1 } rect { fill: #0d1117; stroke: #3d444d } .typed { fill: #f0f6fc } .good { fill: #3fb950 }
}
"""


def command_blocks(page: str) -> list[list[str]]:
    """Return the commands of each `sh` block, without their comments."""
    sh_blocks = re.findall(r"^```sh\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    return [[re.sub(r"\s+# .*", "", line) for line in block.splitlines()] for block in sh_blocks]


def shell_script(page: str) -> str:
    """Return a script that prints and runs each command, and stops at the first failure."""
    # tests/lab/test_databases.py runs the database block, whose servers would outlive this script.
    commands = [command for block in command_blocks(page) if block[0] != DATABASE_COMMAND for command in block]
    commands.remove("make test")  # it would run this script recursively
    # The app gets a volume, so `flynn problems` and `hostd doctor` would ask for a recovery kit, as the README says.
    if "make up" in commands:
        commands.insert(commands.index("make up") + 1, "hostd kit accept-risk")
    return "\n".join(f"echo {shlex.quote('$ ' + command)}\n{{ {command}\n}} || exit 1" for command in commands)


def render_svg(lines: list[str]) -> str:
    """Return an SVG image of a terminal that shows these lines."""
    width_px, height_px = round(COLUMNS * 7.25) + 2 * MARGIN_PX, len(lines) * LINE_HEIGHT_PX + 2 * MARGIN_PX
    elements = []
    for number, line in enumerate(lines):
        kind = "typed" if line.startswith("$ ") else "good" if re.search("=====>| up$|Hello from", line) else "output"
        position = f'x="{MARGIN_PX}" y="{MARGIN_PX + 12 + number * LINE_HEIGHT_PX}"'
        elements.append(f'<text class="{kind}" {position}>{html.escape(line, quote=False)}</text>')
    size = f'viewBox="0 0 {width_px} {height_px}" width="{width_px}" height="{height_px}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size}>'
    frame = f'<rect x=".5" y=".5" width="{width_px - 1}" height="{height_px - 1}" rx="8"/>'
    return "\n".join([head, f"<style>\n{SVG_STYLE}</style>", frame, *elements, "</svg>", ""])


def commands_in_picture() -> list[str]:
    """Return the commands in docs/terminal-session.svg."""
    return [html.unescape(line) for line in re.findall(r'class="typed".*>\$ (.*)</text>', PICTURE_PATH.read_text())]


def main() -> None:
    from vagrant.lab.apps import set_up_user

    page = README_PATH.read_text()
    with open_sandbox("-readme") as sandbox:
        set_up_user(sandbox)
        (sandbox.home / ".curlrc").write_text("silent\nshow-error\n")
        output = sandbox.run("bash", "-c", f"exec 2>&1\n{shell_script(page)}", cwd=ROOT, timeout_s=TIMEOUT_S).out
    _, _, first_push, next_block, *_ = command_blocks(page)
    start, end = (output.index(f"$ {block[0]}\n") for block in (first_push, next_block))
    transcript = re.sub(r"^Warning: Permanently added .*\n|^remote: | +$", "", output[start:end], flags=re.MULTILINE)
    # Abbreviate an installer's long list of packages.
    transcript = re.sub(r"(?:^ {7}.*\n){3,}", "       ...\n", transcript, flags=re.MULTILINE)
    PICTURE_PATH.write_text(render_svg(transcript.splitlines()))


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    main()
