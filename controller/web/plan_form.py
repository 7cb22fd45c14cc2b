"""Show the plan of a compose project as a form, with a field for each domain and each unset variable.

The dashboard stores nothing between two requests. Each one plans again with the values of the fields, and the form
carries a summary of the plan that the user has seen. "Deploy" applies the new plan only if it has no surprise.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from starlette.responses import Response

from controller.model.compose import ComposePlan, ServiceAddresses, UnsetVariable
from controller.model.envfile import parse_env_file
from controller.web.pages import PageRequest
from discovery.wire.errors import Invalid

_VARIABLE_PREFIX = "variable."
_DOMAIN_PREFIX = "domain."
_ADDRESS = re.compile(r"(\*\.)?[\w-]+(\.[\w-]+)+(/[\w.~@%+-]+)*", re.ASCII)


class _ShownPlan(msgspec.Struct, frozen=True):
    """What the form has shown. It only protects the user from a surprise, so a forged one gains nothing.

    Attributes:
        subject: A digest of what was planned, such as the repository and the branch.
        facts: A digest of each part of the plan that must not appear unseen.
        services: The addresses that the services have without the form's domains.
    """

    subject: str = ""
    facts: frozenset[str] = frozenset()
    services: tuple[ServiceAddresses, ...] = ()


@dataclass(frozen=True)
class DomainField:
    """The field for one port of a service. `planned` has its addresses in the latest plan."""

    name: str
    value: str
    planned: ServiceAddresses
    is_published_by_file: bool


def form_variables(request: PageRequest) -> dict[str, str]:
    """Return the variables of the form's text area and of its fields. An empty field sets nothing. Raises `Invalid`."""
    fields = {name: value for name, value in _variable_fields(request).items() if value}
    return parse_env_file(request.text("variables").encode(), "the variables") | fields


def _variable_fields(request: PageRequest) -> dict[str, str]:
    names = [name for name in request.form if name.startswith(_VARIABLE_PREFIX)]
    return {name.removeprefix(_VARIABLE_PREFIX): request.form[name] for name in names}


def parse_addresses(text: str) -> tuple[str, ...]:
    """Return each `HOST[/PATH]` of a list with commas or spaces. A pasted URL loses its scheme. Raises `Invalid`."""
    addresses = []
    for word in text.replace(",", " ").split():
        host, slash, path = word.removeprefix("https://").removeprefix("http://").rstrip("/").partition("/")
        address = host.lower() + slash + path
        if not _ADDRESS.fullmatch(address):
            raise Invalid(f"{word[:80]!r} is not a domain", hint="use a name such as shop.example.com, without a port")
        addresses.append(address)
    return tuple(addresses)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class PlanForm:
    """The plan's part of a posted form. `subject` has the other fields that decide what is planned.

    Attributes:
        variables: The values that the user has entered.
        domains: The addresses that the user has entered, for all ports of each service whose fields were edited.
    """

    def __init__(self, request: PageRequest, subject: Sequence[str]) -> None:
        self._request = request
        self._subject = _digest(repr(subject))
        self._shown = _ShownPlan()
        with suppress(msgspec.DecodeError):  # The first request has none.
            shown = msgspec.json.decode(request.text("shown"), type=_ShownPlan)
            self._shown = shown if shown.subject == self._subject else self._shown
        self.variables = form_variables(request)
        entered = {item: parse_addresses(request.text(_DOMAIN_PREFIX + item.target)) for item in self._shown.services}
        edited_services = {item.service for item, addresses in entered.items() if addresses != item.addresses}
        self.domains = {item: addresses for item, addresses in entered.items() if item.service in edited_services}

    def published(self) -> tuple[str, ...]:
        """Return the value for `ComposeRequest.published`. A default address follows the cluster's domain."""
        return tuple(
            item.target if address == item.default_address else f"{item.target}={address}"
            for item, addresses in self.domains.items()
            for address in addresses
        )

    @property
    def wants_deploy(self) -> bool:
        return self._request.text("action") == "deploy"

    def is_confirmed(self, plan: ComposePlan, details: Iterable[str]) -> bool:
        """Return whether the user has asked to deploy, and has either seen or entered all that matters in a plan.

        That is who can reach the services, what they are granted, which data they lose, and the caller's `details`.
        """
        entered = {_address_fact(item, address) for item, addresses in self.domains.items() for address in addresses}
        is_seen = bool(self._shown.subject) and _facts(plan, details) <= self._shown.facts | entered
        return self.wants_deploy and is_seen and not (plan.refusals or plan.denial)

    def render(
        self,
        plan: ComposePlan | None,
        details: Iterable[str],
        unset: Sequence[UnsetVariable] = (),
        *,
        commit: str = "",
        summary: Sequence[str] = (),
    ) -> Response:
        """Respond with the fragment that has the fields and the plan. A single app has no `plan`."""
        services = (plan and plan.services) or ()
        # The plan's services include the domains that the user has entered. The keys of `self.domains` are the same
        # services as the first plan had them, with only the addresses from the compose file. The form keeps those.
        original_services = {item.target: item for item in self.domains}
        shown = _ShownPlan(
            subject=self._subject,
            facts=frozenset(_facts(plan or ComposePlan(), details)),
            services=tuple(original_services.get(item.target, item) for item in services),
        )
        proposal = (plan and plan.proposal) or ()
        fields = [
            self._domain_field(planned, original, is_proposed=planned.target in proposal)
            for planned, original in zip(services, shown.services, strict=True)
        ]
        return self._request.render(
            "new_app/plan.html",
            plan=plan,
            shown=msgspec.json.encode(shown).decode(),
            domain_fields=fields,
            variables=dict.fromkeys((item.name for item in unset), "") | _variable_fields(self._request),
            required_names={item.name for item in unset if item.is_required},
            is_repeated=self.wants_deploy,
            commit=commit,
            summary=summary,
        )

    def _domain_field(self, planned: ServiceAddresses, original: ServiceAddresses, *, is_proposed: bool) -> DomainField:
        """Return the field of one service. `planned` includes the domains that the user entered, and `original` not."""
        name = _DOMAIN_PREFIX + planned.target
        if original in self.domains or (name in self._request.form and not original.addresses):
            value = self._request.text(name)
        elif is_proposed:
            value = planned.default_address
        else:
            value = ", ".join(original.addresses)
        return DomainField(name, value, planned, is_published_by_file=bool(original.addresses))


def _address_fact(item: ServiceAddresses, address: str) -> str:
    return _digest(f"{item.target}={address}")


def _facts(plan: ComposePlan, details: Iterable[str]) -> set[str]:
    addresses = {_address_fact(item, address) for item in plan.services or () for address in item.addresses}
    return addresses | {_digest(text) for text in (*(plan.cautions or ()), *details)}
