"""Draw pairs of bars as SVG, for light and dark themes. Each pair has its own linear scale that starts at 0."""

from __future__ import annotations

from dataclasses import dataclass
from html import escape

WIDTH_PX, BARS_LEFT_PX, BAR_MAX_PX, PAIR_HEIGHT_PX, TOP_MARGIN_PX = 900, 400, 220, 52, 44
SVG_STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 } .soft { fill: #59636e; font-size: 12px }
.card { fill: #ffffff; stroke: #d1d9e0 } .hostd { fill: #2f81c7 } .baseline { fill: #afb8c1 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .soft { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d } .hostd { fill: #4493f8 } .baseline { fill: #59636e }
}
"""


@dataclass(frozen=True)
class Bar:
    """A positive value, and the text beside its bar."""

    value: float
    label: str


@dataclass(frozen=True)
class BarPair:
    """hostd's result and its baseline's, in the same unit."""

    title: str
    note: str
    hostd: Bar
    baseline: Bar


def draw_bar_chart(pairs: list[BarPair]) -> str:
    """Return the SVG, with a legend above the pairs."""
    height_px = TOP_MARGIN_PX + PAIR_HEIGHT_PX * len(pairs)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH_PX} {height_px}"'
        f' width="{WIDTH_PX}" height="{height_px}">',
        f"<style>{SVG_STYLE}</style>",
        f'<rect class="card" x=".5" y=".5" width="{WIDTH_PX - 1}" height="{height_px - 1}" rx="8"/>',
        _bar("hostd", BARS_LEFT_PX, 14, 14, "hostd"),
        _bar("baseline", BARS_LEFT_PX + 80, 14, 14, "baseline; each pair has its own scale"),
    ]
    for number, pair in enumerate(pairs):
        y = TOP_MARGIN_PX + PAIR_HEIGHT_PX * number
        px_per_unit = BAR_MAX_PX / max(pair.hostd.value, pair.baseline.value)
        elements += [
            f'<text x="16" y="{y + 12}">{escape(pair.title)}</text>',
            f'<text class="soft" x="16" y="{y + 29}">{escape(pair.note)}</text>',
            _bar("hostd", BARS_LEFT_PX, y, pair.hostd.value * px_per_unit, pair.hostd.label),
            _bar("baseline", BARS_LEFT_PX, y + 17, pair.baseline.value * px_per_unit, pair.baseline.label),
        ]
    return "\n".join([*elements, "</svg>", ""])


def _bar(css_class: str, x: int, y: int, width_px: float, label: str) -> str:
    return (
        f'<rect class="{css_class}" x="{x}" y="{y}" width="{width_px:.0f}" height="14" rx="2"/>'
        f'<text class="soft" x="{x + width_px + 6:.0f}" y="{y + 12}">{escape(label.replace("`", ""))}</text>'
    )
