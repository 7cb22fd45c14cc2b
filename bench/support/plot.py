"""Draw benchmark ratios as an SVG bar chart with a logarithmic axis, for light and dark themes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from html import escape

WIDTH_PX, AXIS_LEFT_PX, AXIS_RIGHT_PX, LINE_HEIGHT_PX, TOP_MARGIN_PX = 860, 190, 600, 24, 58
SVG_STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.card { fill: #ffffff; stroke: #d1d9e0 } .soft, .axis { fill: #59636e; font-size: 12px } .title { font-weight: 600 }
.grid { stroke: #e3e7eb } .baseline { stroke: #59636e; stroke-width: 1.5 }
.target { stroke: #1f2328; stroke-width: 2.5 } .good { fill: #2f81c7 } .bad { fill: #d9762b }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .card { fill: #0d1117; stroke: #3d444d } .soft, .axis { fill: #9198a1 }
  .grid { stroke: #262c34 } .baseline { stroke: #9198a1 } .target { stroke: #f0f6fc }
  .good { fill: #4493f8 } .bad { fill: #e8904c }
}
"""


@dataclass(frozen=True)
class Bar:
    """One bar. `value` and `target` are multiples of the baseline's cost, so below 1 is better."""

    name: str
    text: str
    value: float
    target: float | None
    is_on_target: bool


def draw_bar_chart(sections: list[tuple[str, list[Bar]]]) -> str:
    """Return the SVG for a list of (title, bars) sections."""
    bars = [bar for _, section in sections for bar in section]
    values = [1.0, *(bar.value for bar in bars), *(bar.target for bar in bars if bar.target)]
    low, high = math.log10(min(values)) - 0.08, math.log10(max(values)) + 0.08

    def x_of(value: float) -> float:
        return round(AXIS_LEFT_PX + (math.log10(value) - low) / (high - low) * (AXIS_RIGHT_PX - AXIS_LEFT_PX), 1)

    height_px = TOP_MARGIN_PX + LINE_HEIGHT_PX * (len(bars) + len(sections)) + 14
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH_PX} {height_px}"'
        f' width="{WIDTH_PX}" height="{height_px}">',
        f"<style>{SVG_STYLE}</style>"
        f'<rect class="card" x=".5" y=".5" width="{WIDTH_PX - 1}" height="{height_px - 1}" rx="8"/>',
        *_legend(),
    ]
    for tick in _ticks(low, high):
        kind, x = "baseline" if tick == 1 else "grid", x_of(tick)
        elements.append(f'<line class="{kind}" x1="{x}" x2="{x}" y1="{TOP_MARGIN_PX}" y2="{height_px - 10}"/>')
        elements.append(
            f'<text class="axis" x="{x}" y="{TOP_MARGIN_PX - 6}" text-anchor="middle">{_tick_text(tick)}</text>'
        )
    y = TOP_MARGIN_PX
    for title, section in sections:
        y += LINE_HEIGHT_PX
        elements.append(f'<text class="title" x="16" y="{y - 6}">{escape(title)}</text>')
        for bar in section:
            y += LINE_HEIGHT_PX
            elements += _bar(bar, y, x_of)
    return "\n".join([*elements, "</svg>", ""])


def _bar(bar: Bar, y: int, x_of: Callable[[float], float]) -> list[str]:
    left, right = sorted((x_of(bar.value), x_of(1.0)))
    kind = "good" if bar.is_on_target else "bad"
    lines = [
        f'<text x="24" y="{y - 7}">{escape(bar.name)}</text>',
        f'<rect class="{kind}" x="{left}" y="{y - 18}" width="{max(right - left, 1.5):.1f}" height="13" rx="2"/>',
        f'<text class="soft" x="{AXIS_RIGHT_PX + 14}" y="{y - 7}">{escape(bar.text)}</text>',
    ]
    if bar.target:
        lines.append(
            f'<line class="target" x1="{x_of(bar.target)}" x2="{x_of(bar.target)}" y1="{y - 22}" y2="{y - 1}"/>'
        )
    return lines


def _legend() -> list[str]:
    y = 22
    elements = [f'<line class="target" x1="458" x2="458" y1="{y - 13}" y2="{y + 4}"/>']
    for x, kind in ((16, "good"), (222, "bad")):
        elements.append(f'<rect class="{kind}" x="{x}" y="{y - 10}" width="22" height="11" rx="2"/>')
    labels = {44: "on target or beats baseline", 250: "off target or trails baseline", 466: "target"}
    labels[AXIS_RIGHT_PX + 14] = "hostd / baseline; left is better"
    return elements + [f'<text class="soft" x="{x}" y="{y}">{text}</text>' for x, text in labels.items()]


def _ticks(low: float, high: float) -> list[float]:
    candidates = [step * 10.0**power for power in range(math.floor(low), math.ceil(high) + 1) for step in (1, 2, 5)]
    visible = [tick for tick in candidates if low <= math.log10(tick) <= high]
    return visible if len(visible) < 9 else [tick for tick in visible if math.log10(tick) % 1 == 0]


def _tick_text(tick: float) -> str:
    if tick == 1:
        return "baseline"
    return f"{tick:g}×" if tick > 1 else f"1/{round(1 / tick)}"
