"""Refuse references to resources, shared variables and URLs that would reach a job as literal text."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.releases import NewRelease, Release, expand_references
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid

_INTENDED_REFERENCE = re.compile(
    r"\$\{\{ {0,9}(?:(?P<team>(?:shared|apps)\.[\w.-]{0,300}|self\.(?i:url|host|domain)\w{0,9})"
    r"|(?P<variable>\w{1,128}_(?i:UR[LI]))(?:[.:](?P<part>[\w-]{0,30}))?"
    r"|(?:[\w-]{1,64}\.)?PG(?P<libpq_part>HOST|PORT|USER|PASSWORD|DATABASE)"
    r"|[\w-]{1,64}\.(?P<qualified>(?:DATABASE|REDIS|MYSQL)_URL)) {0,9}\}\}?",
    re.ASCII,
)
"""Also matches misspellings and Railway's `${{Postgres.DATABASE_URL}}`, but no other text such as `${{ job.id }}`."""
_TEAM_HINT = "only `flynn env set` and the like can add ${{shared.NAME}} or ${{apps.NAME.url}}, in exactly this form"
_OWN_HINT = "an app with an HTTP route has ${{self.url}} and ${{self.host}}, in exactly this form"
_PARTS = ("user", "password", "host", "port", "database", "read_url", "read_port")
_PARTS_BY_SYNONYM = {"db": "database", "dbname": "database", "name": "database", "pwd": "password", "url": ""}


def references_in(*envs: Mapping[str, str]) -> set[tuple[str, str]]:
    """Return each text that is meant as a reference, after the name of the variable that contains it."""
    values = (item for env in envs for item in env.items())
    return {(name, match[0]) for name, value in values for match in _INTENDED_REFERENCE.finditer(value)}


def references_of(release: NewRelease | None) -> set[tuple[str, str]]:
    """Return `references_in` the variables of a release and its process types."""
    return references_in(*release.all_envs) if release else set()


def is_resolved(reference: str, resource_env: Mapping[str, str]) -> bool:
    return expand_references({"": reference}, resource_env)[""] != reference


async def check_references(
    store: ControllerStore,
    app: App,
    references: Collection[tuple[str, str]],
    planned: Mapping[str, str],
    release: Release | None,
) -> None:
    """Raise `Invalid` unless a resource or a value of `release` resolves each reference.

    `planned` has future providers by variable. Pass only new references, so that an app that already holds such text
    can still be changed.
    """
    if not references:
        return
    urls = {variable: f"{provider}://planned:1" for variable, provider in planned.items()}
    urls |= await store.resource_env(app.id) | ((release and release.referenced_values) or {})
    texts = {text for _, text in references}
    if not all(is_resolved(text, urls) for text in texts):
        for parent in await store.apps():  # A template's variables refer to the resources of its review apps.
            if parent.meta.get(REVIEW_TEMPLATE_META_KEY) == app.id and parent.team_id == app.team_id:
                urls = await store.resource_env(parent.id) | urls
    for name, text in sorted(references):
        if is_resolved(text, urls):
            continue
        if (match := _INTENDED_REFERENCE.fullmatch(text)) and match["team"]:
            hint = _OWN_HINT if match["team"].startswith("self.") else _TEAM_HINT
            raise Invalid(f"{name} contains {text}, for which {app.name} has no value", hint=hint)
        raise Invalid(f"{name} contains {text}, which no resource of {app.name} provides", hint=_hint(text, urls))


def _hint(text: str, urls: Mapping[str, str]) -> str:
    from difflib import get_close_matches

    match = _INTENDED_REFERENCE.fullmatch(text)
    assert match is not None
    wanted = (match["variable"] or match["qualified"] or "DATABASE_URL").upper()
    variables = [name for name in urls if name.endswith("_URL") and "." not in name]
    if not variables or (wanted in ("DATABASE_URL", "REDIS_URL") and wanted not in urls):
        provider = "redis" if "REDIS" in wanted else "mysql" if "MYSQL" in wanted else "postgres"
        return f"add the resource first, as in: flynn resource add {provider}"
    variable = max(variables, key=lambda name: sum(map(str.__eq__, name, wanted)))  # difflib takes up to cubic time.
    part = (match["part"] or match["libpq_part"] or "").lower()
    forms = {name: "${{" + f"{variable}.{name}" + "}}" for name in _PARTS}
    parts = [name for name, form in forms.items() if is_resolved(form, urls)]
    similar_parts = get_close_matches(_PARTS_BY_SYNONYM.get(part, part), parts, n=1)
    nearest = forms[similar_parts[0]] if similar_parts else "${{" + variable + "}}"
    return f"the nearest valid form is {nearest}; the parts of {variable} are {', '.join(parts)}"
