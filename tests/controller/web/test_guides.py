"""The dashboard serves the guides, and no link to or within them is dead."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from controller.daemon import ControllerDaemon
from controller.web.guides import GuideLibrary
from controller.web.rendering import format_prose
from discovery.text import guide_reference
from rootfs.build.guides import guides_dir
from tests.support.checkout import checkout_files
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

ROOT = Path(__file__).parents[3]


def test_every_link_in_the_guides_and_the_templates_leads_somewhere() -> None:
    library = GuideLibrary(guides_dir())
    names = [name.removeprefix("docs/").removesuffix(".md") for name in checkout_files("docs/*.md")]
    guides = {name: library.guide(name) for name in names}
    links = []
    for name, guide in guides.items():
        assert not re.search(r"<[^>]* style=|<p>&lt;!--", guide.body), name
        targets = re.findall(r'<(?:a href|img src)="(?!https?:)([^"]*)"', guide.body)
        links += [f"/guides/{name}{target}" if target.startswith("#") else target for target in targets]
    for template in checkout_files("controller/web/templates"):
        links += re.findall(r'"(/guides/[\w/#-]+)"', (ROOT / template).read_text())
    assert len(links) > 300
    for link in set(links):
        name, _, anchor = link.removeprefix("/guides/").partition("#")
        if name.startswith("files/"):
            library.file(name.removeprefix("files/"))
        else:
            assert anchor in ("", guides[name].title_anchor) or f' id="{anchor}"' in guides[name].body, link


def test_raw_html_is_text_and_a_link_to_an_unshipped_file_is_dropped(tmp_path: Path) -> None:
    lines = ("# The `a`", "<script>b</script> [c](../c.py) [d](a.md#same-1) [e](javascript:f)", "## Same", "## Same")
    (tmp_path / "a.md").write_text("\n\n".join(lines))
    guide = GuideLibrary(tmp_path).guide("a")
    assert (guide.title, guide.title_anchor) == ("The a", "the-a")
    assert guide.body.splitlines() == [
        '<p>&lt;script&gt;b&lt;/script&gt; c <a href="/guides/a#same-1">d</a> [e](javascript:f)</p>',
        '<h2 id="same">Same</h2>',
        '<h2 id="same-1">Same</h2>',
    ]


def test_reference_in_a_message_becomes_a_link() -> None:
    html = format_prose(f"Run `<a>`, see {guide_reference('limits', 'Ports for apps')}, or {guide_reference('api')}.")
    assert html == (
        'Run <code>&lt;a&gt;</code>, see <a href="/guides/limits#ports-for-apps">&#34;Ports for apps&#34; in the guide '
        'limits</a>, or <a href="/guides/api">the guide api</a>.'
    )


async def test_user_without_a_role_reads_the_guides_and_nothing_else(
    web: PageClient, controller: ControllerDaemon
) -> None:
    user = replace(web, token=await sign_in(controller, "alice"))
    assert 'href="/guides"' in (await user.get("/")).text
    assert 'href="/guides/reference/glossary"' in (await user.get("/guides")).text
    assert "Glossary</h1>" in (await user.get("/guides/reference/glossary")).text
    picture = await user.get("/guides/files/images/logs.png")
    assert (picture.headers["Content-Type"], picture.body[:4]) == ("image/png", b"\x89PNG")
    for path in ("nosuch", "../README", "..%2FREADME", "files/apps.md", "files/../bench/results.json"):
        assert (await user.get(f"/guides/{path}")).status == 404, path
