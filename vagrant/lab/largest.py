"""Send each endpoint of the controller its largest valid inputs, derived from the maxima of its body type.

A body with every field at its maximum would exceed the limit of a request. Each body therefore has one large field,
first with many short items and then with a few long ones. Handlers have further limits, so it shrinks until accepted.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import asyncssh
import msgspec
from msgspec import inspect

from controller.compose.catalog.types import ENTRIES_MAX
from controller.compose.types import SERVICES_MAX
from controller.model.apps import COMPOSE_PROJECT_META_KEY, REVIEW_TEMPLATE_META_KEY, App
from controller.model.changes import Change
from controller.model.deployments import Deployment
from controller.model.errors import BudgetExceeded, LimitExceeded
from controller.model.releases import Release
from controller.server.api.app import BODY_MAX_BYTES, ENDPOINTS
from controller.server.api.routing import ApiEndpoint
from controller.state.webhooks.forges import FORM_MAX_BYTES
from discovery.wire.errors import DeadlineExceeded, ErrorBody, Invalid, NotFound, ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.limits import NAME_CHARS_MAX
from discovery.wire.tls import certificates
from router.validation import CERTIFICATE_PEM_MAX_BYTES
from vagrant.lab.large_replies import LargeReplyServer
from vagrant.lab.passkey import SoftwarePasskey

TIMEOUT_S, WATCH_S = 120.0, 0.5
"""A stream is closed after `WATCH_S`, and a change is cancelled."""
SIZES_BYTES = (1_000_000, 700_000, 350_000, 95_000, 28_000, 3_000, 500, 60)
"""Each is a little below one of the controller's limits."""
_ITEM_BYTES = 40
_LARGE_BYTES = 100_000
"""Each field that can exceed this is an input. An endpoint without any gets its largest field."""
_FIRST = ("create_deployment", "restart_jobs", "tunnel_to_job", "scale_app")
"""The handlers that need a running app. The last scales it to 0, so that later deploys end at once."""
_LAST = (
    *("plan_fork", "create_fork", "ensure_review_app", "apply_config", "deploy_code", "stop_project"),
    *("set_installed_template", "get_installed_template", "create_setup_link", "open_setup_link", "set_up_account"),
    *("check_password", "sign_in_with_passkey", "add_second_factor", "start_oidc_signin", "sign_in_with_oidc"),
    *("remove_user", "drain_node", "undrain_node", "delete_app", "restore_app", "delete_app", "purge_app", "sign_out"),
)
"""The handlers that need the effect of a later one, or whose effect would make others refuse their input."""
_ON_NEW_APP = re.compile(r"(set_up|rename|move|delete)_app|.*_resource(_job)?")
"""The handlers that act on the app that the sweep has created."""
_ON_PROJECT = re.compile(r"(get|edit)_project|(get|set|remove)_source")
"""The handlers that act on an app of a compose project."""
PARSED_ONLY = {
    "plan_data_rollback app_ids (many items)": "has no restore point",
    "roll_back_data app_ids (many items)": "has no restore point",
    "sign_in_with_oidc code": "a request to https://",
    "add_extensions names (many items)": "cannot be added",
    "plan_first_deploy": "fetch",
    "set_forge token": "cannot list the repositories",
}
"""The inputs that are refused after their large field was used, each with a part of the expected error.

The name of a handler stands for all of its inputs.
"""
_RAW_BODIES = {
    "upload_build": bytes(BODY_MAX_BYTES),
    "store_upload": bytes(BODY_MAX_BYTES),
    "receive_delivery": b"payload={" + b"%20" * (FORM_MAX_BYTES // 3 - 4) + b"}",
}


def _project(size_bytes: int) -> str:
    """Return a compose file of up to this size, with as many services as allowed."""
    env = {f"V{number}": "a" for number in range(size_bytes // SERVICES_MAX // 18)}
    service = {"image": "example.test/a", "command": ["a"], "environment": env}
    return json.dumps({"name": "large", "services": {f"s{n}": service for n in range(SERVICES_MAX if env else 1)}})


def largest_catalog(template_bytes: int = 300_000) -> str:
    """Return an index in Coolify's format with the most entries, the longest names, and one large template."""
    entry = {"compose": "", "slogan": "a" * 250, "tags": ["tag"] * 20}
    entries = {str(number).rjust(100, "a"): entry for number in range(1, ENTRIES_MAX)}
    return json.dumps(entries | {"large": {"compose": base64.b64encode(_project(template_bytes).encode()).decode()}})


def _longest_chain(names: Sequence[str]) -> str:
    """Return a key and a certificate, followed by as many copies of its root as the router accepts."""
    ca, alt_names = certificates.create_ca("a"), [certificates.host_alt_name(name) for name in names]
    pem = certificates.issue(ca, certificates.subject_name("b"), [certificates.SERVER_AUTH], alt_names).pem
    return (pem + ca.certificate_pem * ((CERTIFICATE_PEM_MAX_BYTES - len(pem)) // len(ca.certificate_pem))).decode()


_FIELDS: dict[str, Any] = {
    **{name: "{" + name + "}" for name in ("app", "team", "public_key", "link", "ticket", "origin")},
    **dict.fromkeys(("catalog", "TemplateRequest.catalog"), "{catalog}"),
    **dict.fromkeys(("path", "working_dir", "directory", "directories", "relative_mounts"), "/{text:.200}"),
    **dict.fromkeys(("AppConfig.name", "NetworkPeer.name", "NewPromotion.source", "apps"), "{app}"),
    **dict.fromkeys(("NewUser.name", "NewTeam.name", "TemplateRequest.template"), "large"),
    **dict.fromkeys(("TemplateRequest.project", "ResolvedProject.name", "ComposeDownRequest.name"), "{project}"),
    **dict.fromkeys(("document", "compose", "override", "contents[1]"), _project),
    **dict.fromkeys(("contents[0]", "ComposeInputs.files"), "/compose.yaml"),
    **dict.fromkeys(("Link.service", "NewRoute.service"), "{app}-web"),
    **dict.fromkeys(("duration_s", "after_s", "ForkChange.ttl_s"), 3600),
    **dict.fromkeys(("VolumeResize.size_bytes", "ApplianceResize.volume_bytes"), 11 * 2**30),
    **dict.fromkeys(("RegistryChange.username", "RegistryChange.password"), "{text}"),
    **dict.fromkeys(("add", "ApplyRequest.grants", "ComposeRequest.grants"), "{text}:80/tcp"),
    **dict.fromkeys(("RegistryChange.ca_pem", "NewAlertChannel.ca_pem"), "{ca_bundle}"),
    **dict.fromkeys(("AccountSetup.password", "PasswordSignin.password"), "tangerine walrus 9 orbits"),
    "PasswordSignin.name": "{user}",
    "OidcCallback.state": "{state}",
    "NewSource.git": "",  # It is set, with the values for its own fields.
    "CheckoutOptions.files": "{text:.200}",
    "kept": "{text}*",
    "passkey": "{passkey:16384}",
    "NewCertificate.certificate": "{chain}{text:.116000}",
    "NewAlertChannel.url": "{outside}/{text}",
    "NewReviewApp.branch": "{text:.240}",
    "NewResource.name": "{resource}",
    "NewResource.is_dedicated": True,
    "artifact_ids": "{artifact}",
    "release_id": "{release}",
    "host_id": "{node}",
    "digest": "sha256:" + "0" * 64,
    "url": "https://example.test/{text}",
    "provider": "postgres",
    "cron_expression": "@yearly",
    "NewSchedule.name": "app-json-{text:.20}",
    "process_type": "web",
    "basic_auth": "{text}-long-password",
    "allowed_networks": "192.0.2.0/24",
    "NewRoute.domain": "{text}.example.test",
    **dict.fromkeys(("ProcessConfig.count", "Scale.processes"), 0),
    "InstalledTemplate.number": lambda _: time.monotonic_ns(),
    "NewJob.is_detached": True,
    "NewAlertChannel.skips_test": True,
    # Only the platform may set these, or they need a signature or a real object.
    **dict.fromkeys(("capabilities_add", "grants", "store_prefixes", "ranges", "image", "user", "LayerRef.url")),
    **dict.fromkeys(("ca_pem", "NewRoute.certificate", "RouteChange.certificate", "private_key", "content_base64")),
    **dict.fromkeys(("health_check", "check", "env_files", "unset", "recipients", "AppSetup.required")),
    **dict.fromkeys(("sender", "NewAlertChannel.password", "AppSetup.resources")),
    **dict.fromkeys(("TemplateOptions.variables", "images", "urls")),
    "extensions": None,  # Only two short names are accepted.
    "kept_paths": "/{text}",
    "ComposeRequest.template": None,  # It is the body of another endpoint.
    "ComposeRequest.commit": None,  # Only the controller may set it.
}
"""Values that handlers accept, by `FIELD` or `TYPE.FIELD`. For a list or map, it is each item. `None` omits a field.

An optional field is set if it is large, or listed with its type. `{text}` is a unique text of the wanted size.
"""


def name_of(endpoint: ApiEndpoint) -> str:
    return endpoint.handler.__name__


def _unwrap(info: inspect.Type) -> tuple[Any, int]:
    """Return a type without its annotations and alternatives, and its maximum length, or 0."""
    match info:
        case inspect.UnionType():
            return _unwrap(info.types[0])
        case inspect.Metadata():
            return info.type, max((n for key, n in (info.extra_json_schema or {}).items() if "max" in key), default=0)
    return info, getattr(info, "max_length", 0) or 0


def _max_bytes(info: inspect.Type) -> int:
    """Return roughly the largest size of a value."""
    info, length_max = _unwrap(info)
    match info:
        case inspect.StructType():
            return sum(_max_bytes(field.type) for _, field in _fields(info))
        case inspect.TupleType():
            return sum(map(_max_bytes, info.item_types))
        case inspect.CollectionType(item_type=item) | inspect.DictType(value_type=item):
            return length_max * (_max_bytes(item) + 1)
    return length_max


def _can_grow(info: inspect.Type) -> bool:
    if isinstance(struct := _unwrap(info)[0], inspect.StructType):
        return any(_can_grow(field.type) for _, field in _fields(struct))
    return _max_bytes(info) > NAME_CHARS_MAX


def _fields(struct: inspect.StructType) -> Iterator[tuple[str, inspect.Field]]:
    """Yield the fields that are not omitted, each after its key in `_FIELDS`."""
    for field in struct.fields:
        key = f"{struct.cls.__name__}.{field.name}"
        key = key if key in _FIELDS else field.name
        if _FIELDS.get(key, "") is not None:
            yield key, field


def _large_fields(info: inspect.Type, path: tuple[str, ...] = ()) -> Iterator[tuple[int, tuple[str, ...], bool]]:
    """Yield the size and path of each string, list and map that can grow, and whether it should have many items."""
    inner, length_max = _unwrap(info)
    if isinstance(inner, inspect.StructType):
        for _, field in _fields(inner):
            yield from _large_fields(field.type, (*path, field.name))
    elif _can_grow(info):
        yield _max_bytes(info), path, not isinstance(inner, inspect.StrType)
        if _max_bytes(info) // length_max > _LARGE_BYTES:
            yield _max_bytes(info), path, False


@dataclass(frozen=True)
class LargeInput:
    """A request whose field at `path` has about `size_bytes`."""

    endpoint: ApiEndpoint
    path: tuple[str, ...] = ()
    has_many_items: bool = False
    size_bytes: int = 0

    def __str__(self) -> str:
        return f"{name_of(self.endpoint)} {'.'.join(self.path)}{' (many items)' if self.has_many_items else ''}".strip()


@dataclass(frozen=True)
class SentInput:
    """The outcome of a request. Its monotonic times include the change that it started. `error` is a refusal."""

    input: LargeInput
    body_bytes: int
    error: ServiceError | None
    started_s: float
    ended_s: float


class InputSweep:
    """Sends requests about one deployed app, as a cluster admin. `names` fills paths, queries and `_FIELDS`."""

    def __init__(self, http: HttpClient, names: dict[str, str]) -> None:
        self.http = http
        self.sent: list[SentInput] = []
        self._names = names
        self._created: dict[str, dict[str, Any]] = {}
        self._numbers = itertools.count(1)
        self._choices: dict[str, Iterator[str]] = {}
        """By field, the existing objects that it can name."""
        self._tokens: dict[str, str] = {}
        """By handler, the credential that it needs instead of the client's."""
        self._passkey = SoftwarePasskey("")

    @classmethod
    async def create(
        cls, http: HttpClient, app: str, team: str, catalog_url: str, outside: LargeReplyServer
    ) -> InputSweep:
        """`catalog_url` must serve `largest_catalog`, and `outside` must be the cluster's OpenID Connect provider."""
        volume = {"volume": {"name": "data", "path": "/data"}}
        change = await http.request("PATCH", f"/apps/{app}/config", body=volume, into=Change)
        await http.exchange("GET", f"/changes/{change.id}/events", timeout_s=TIMEOUT_S)
        release = await http.request("GET", f"/apps/{app}/release", into=Release)
        (node,) = (await http.request("GET", "/nodes", into=dict[str, Any]))["nodes"]
        names = {"app": app, "app_id": release.app_id, "team": team, "node": node["id"], "catalog": catalog_url}
        names |= dict.fromkeys(("template", "project", "user", "team_name"), "large") | {"resource": "large-db"}
        service = {"name": "large-service", "team": team, "meta": {COMPOSE_PROJECT_META_KEY: "large-stored"}}
        names["service"] = (await http.request("POST", "/apps", body=service, into=App)).name
        names |= {"volume": "data", "type": "web", "provider": "postgres", "port": "8080"}
        names |= {"outside": outside.url, "host": urlsplit(outside.url).netloc, "ca": outside.ca_pem}
        names |= dict.fromkeys(("link", "ticket", "origin"), "unknown")
        names |= {"release": release.id, "artifact": release.artifact_ids[0], "number": "1"}
        names["public_key"] = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode().strip()
        return cls(http, names | {"words": "a " * 100, "search": json.dumps({"text": "a" * 200, "limit": 1000})})

    def _value(self, info: inspect.Type, key: str, input: LargeInput) -> Any:
        info, length_max = _unwrap(info)
        match info:
            case inspect.StructType():
                return self._struct(info, input)
            case inspect.TupleType():
                return [self._value(member, f"{key}[{index}]", input) for index, member in enumerate(info.item_types)]
            case inspect.CollectionType(item_type=item) | inspect.DictType(value_type=item):
                smallest_bytes = _ITEM_BYTES * len(getattr(_unwrap(item)[0], "fields", "a"))
                wanted_count = input.size_bytes // (smallest_bytes if input.has_many_items else _max_bytes(item) + 1)
                count = max(1, min(length_max, wanted_count))
                share = replace(input, size_bytes=max(0, input.size_bytes // count - _ITEM_BYTES // 2))
                items = [self._value(item, key, share) for _ in range(count)]
                names = ["web", *(f"k{number}" for number in range(1, count))]
                return dict(zip(names, items, strict=True)) if isinstance(info, inspect.DictType) else items
            case inspect.StrType() if key in self._choices:
                return next(self._choices[key])
            case inspect.StrType() | inspect.BytesType():
                text = f"a{next(self._numbers)}".ljust(min(input.size_bytes, length_max - _ITEM_BYTES), "a")
                form = _FIELDS.get(key, "{text}")
                ca_bundle = self._names["ca"] * max(1, len(text) // len(self._names["ca"]))
                text = form(len(text)) if callable(form) else form.format(**self._names, text=text, ca_bundle=ca_bundle)
                return text if isinstance(info, inspect.StrType) else text.encode()
            case inspect.LiteralType():
                return _FIELDS.get(key, info.values[0])
            case inspect.EnumType():
                return next(iter(info.cls))
        value = _FIELDS.get(key, False if isinstance(info, inspect.BoolType) else 1)
        return value(0) if callable(value) else value

    def _struct(self, struct: inspect.StructType, input: LargeInput) -> dict[str, Any]:
        """Return the required fields and the large one. Within that, all fields that can grow share its size."""
        fields, small = list(_fields(struct)), LargeInput(input.endpoint)
        large = input.path[:1] or [field.name for _, field in fields if input.size_bytes and _can_grow(field.type)]
        share = replace(input, path=input.path[1:], size_bytes=input.size_bytes // max(1, len(large)))
        return ({struct.tag_field: struct.tag} if struct.tag_field else {}) | {
            field.encode_name: self._value(field.type, key, share if field.name in large else small)
            for key, field in fields
            if field.required or field.name in large or "." in key
        }

    def _body(self, input: LargeInput) -> bytes:
        body_type = input.endpoint.body_type
        if body_type is None:
            return _RAW_BODIES.get(name_of(input.endpoint), b"")
        return msgspec.json.encode(self._value(inspect.type_info(body_type), "", input))

    async def _request(self, endpoint: ApiEndpoint, body: bytes) -> None:
        """Send a request, and wait for the change that it starts. Raises `ServiceError`."""

        def segment(match: re.Match[str]) -> str:
            collection, name = match.groups()
            created = self._created.get(collection, {})
            known = "" if name == "app" and _ON_NEW_APP.fullmatch(name_of(endpoint)) else self._names.get(name)
            if name == "app" and _ON_PROJECT.fullmatch(name_of(endpoint)):
                known = self._names["service"]
            if name == "app" and name_of(endpoint).endswith("_first_deploy"):
                known = self._names["undeployed_app"]
            return f"{collection}/{known or created.get(name) or created.get('id') or created.get('name', 'unknown')}"

        path = re.sub(r"([\w-]+)/\{(\w+)\}", segment, endpoint.path)
        query = {name: self._names[name] for name in endpoint.query if name in self._names}
        if endpoint.kind == "websocket":
            async with self.http.websocket(path, query):
                return
        headers = {"X-Gitlab-Event": "push", "X-Gitlab-Token": self._created.get("webhook", {}).get("secret", "")}
        if token := self._tokens.get(name_of(endpoint)):
            headers["Authorization"] = f"Bearer {token}"
        timeout_s = WATCH_S if endpoint.kind == "sse" else TIMEOUT_S
        try:
            status, reply = await self.http.exchange(
                endpoint.method, path, data=body, query=query, headers=headers, timeout_s=timeout_s
            )
        except DeadlineExceeded:
            if endpoint.kind == "sse":
                return
            raise
        if status >= 300 or b"event: error\n" in reply:
            raise ServiceError.from_body(msgspec.json.decode(reply.rpartition(b"data: ")[2], type=ErrorBody))
        if endpoint.method == "GET" or not reply.startswith(b"{"):
            return
        created = self._created[endpoint.path.rpartition("/")[2]] = msgspec.json.decode(reply)
        if "app_id" in created and name_of(endpoint) == "delete_app":
            self._names["deleted_app"] = created["app_id"]
        if name_of(endpoint) == "add_pushed_attempt":
            self._names["number"] = str(created["number"])
        if endpoint.response_type is Change:
            self._names["change"] = created["id"]
            await self._end_change(f"/changes/{created['id']}")
        elif endpoint.response_type is Deployment:
            await self.http.exchange("GET", f"/deployments/{created['id']}/events", timeout_s=TIMEOUT_S)

    async def _end_change(self, path: str) -> None:
        try:
            await self.http.exchange("GET", f"{path}/events", timeout_s=WATCH_S)
        except DeadlineExceeded:
            await self.http.exchange("PUT", f"{path}/cancellation", timeout_s=TIMEOUT_S)
            await self.http.exchange("GET", f"{path}/events", timeout_s=TIMEOUT_S)

    async def _call(self, request: str, **body: Any) -> Any:
        method, path = request.format_map(self._names).split()
        return json.loads(await self.http.request(method, path, body=body or None, timeout_s=TIMEOUT_S) or "null")

    async def _prepare(self, handler: str) -> None:
        """Create what a handler's input must refer to. Raises `ServiceError`."""
        names = self._names
        match handler:
            case "plan_config" | "apply_config":
                await self._call("POST /apps/{app}", links=[], meta={})
            case "edit_grants":
                held = [grant["name"] for grant in await self._call("GET /apps/{app}/grants") if grant["is_granted"]]
                self._choices["remove"] = itertools.cycle(held or ["none"])
            case "create_fork" | "plan_fork":
                variables = (await self._call("GET /apps/{app}/release"))["env"]
                self._choices["omitted"] = itertools.cycle(variables or ["none"])
            case "ensure_review_app":
                await self._call("POST /apps/{app}", meta={REVIEW_TEMPLATE_META_KEY: ""})
            case "run_resource_job":
                async with asyncio.timeout(TIMEOUT_S):
                    while (await self._call("GET /resources/{resource}"))["state"] != "ready":
                        await asyncio.sleep(WATCH_S)
            case "plan_first_deploy" | "start_first_deploy":
                app = await self._call("POST /apps", name=f"undeployed{next(self._numbers)}", team=names["team"])
                names["undeployed_app"] = app["name"]
            case "stop_project":
                meta = {COMPOSE_PROJECT_META_KEY: names["project"]}
                app = await self._call("POST /apps", name=f"member{next(self._numbers)}", meta=meta)
                self._choices["app_ids"] = itertools.repeat(app["id"])
            case "add_certificate" | "add_shared_certificate":
                routes = await self._call("GET /apps/{app}/routes")
                parents = {route["domain"].partition(".")[2] for route in routes if route["kind"] == "http"}
                names["chain"] = _longest_chain([f"*.{domain}" for domain in parents])
            case "open_setup_link" | "set_up_account":
                link = await self._call("POST /users/{user}/link")
                names["origin"], _, names["link"] = link["url"].partition("/setup#")
                offer = await self._call("POST /signin/link", link=names["link"])
                self._passkey = SoftwarePasskey(names["origin"])
                names.update(ticket=offer["ticket"], passkey=self._passkey.register(offer["passkey_options"]))
            case "sign_in_with_passkey":
                challenge = await self._call("POST /signin/passkey/challenge")
                names.update(ticket=challenge["ticket"], passkey=self._passkey.authenticate(challenge["options"]))
            case "add_second_factor":
                self._tokens[handler] = self._created["passkey"]["token"]
                session = self.http.with_headers({"Authorization": f"Bearer {self._tokens[handler]}"})
                offer = await session.request("POST", "/me/factors/offer", into=dict[str, Any])
                names.update(ticket=offer["ticket"], passkey=self._passkey.register(offer["passkey_options"]))
            case "sign_in_with_oidc":
                redirect = await self._call("POST /signin/oidc", origin=names["origin"])
                names.update(ticket=redirect["ticket"], state=dict(parse_qsl(redirect["url"]))["state"])

    async def send(self, input: LargeInput, body: bytes = b"") -> SentInput:
        body, error = body or self._body(input), None
        started_s = time.monotonic()
        try:
            await self._request(input.endpoint, body)
        except ServiceError as refusal:
            error = refusal
        self.sent.append(SentInput(input, len(body), error, started_s, time.monotonic()))
        return self.sent[-1]

    async def _send_largest(self, input: LargeInput, sizes_bytes: Sequence[int]) -> None:
        limit_bytes: float = BODY_MAX_BYTES
        for size_bytes in sizes_bytes:
            input = replace(input, size_bytes=size_bytes)
            await self._prepare(name_of(input.endpoint))
            if len(body := self._body(input)) <= limit_bytes:
                if not isinstance(
                    (await self.send(input, body)).error, Invalid | NotFound | BudgetExceeded | LimitExceeded
                ):
                    return
                limit_bytes = len(body) * 0.9  # A field at its maximum has the same size in the next step.

    async def run(self, push_key: str, sizes_bytes: Sequence[int] = SIZES_BYTES) -> None:
        """Write first, so that the reads find large records, and delete last. `push_key` is git-receive's."""
        self._tokens = dict.fromkeys(
            ("deploy_code", "unpack_layers", "report_git_access", "add_pushed_attempt", "report_attempt"), push_key
        )
        by_name = {name_of(endpoint): endpoint for endpoint in ENDPOINTS}
        others = [endpoint for endpoint in ENDPOINTS if name_of(endpoint) not in _FIRST + _LAST]
        others.sort(key=lambda endpoint: {"GET": 1, "DELETE": 2}.get(endpoint.method, 0))
        for endpoint in (*map(by_name.__getitem__, _FIRST), *others, *map(by_name.__getitem__, _LAST)):
            fields = sorted(_large_fields(inspect.type_info(endpoint.body_type))) if endpoint.body_type else []
            for _, path, has_many_items in [field for field in fields if field[0] > _LARGE_BYTES] or fields[-1:]:
                await self._send_largest(LargeInput(endpoint, path, has_many_items), sizes_bytes)
            if not fields:
                await self._prepare(name_of(endpoint))
                await self.send(LargeInput(endpoint))

    async def prepare_repetition(self, inputs: Sequence[LargeInput]) -> list[LargeInput]:
        """Let the team's admin repeat the inputs after `run`. Return those whose app still exists."""
        self._tokens.clear()
        self._names["project"] = "repeated"  # The first project belongs to no team.
        self._created["webhook"] = await self._call("PUT /apps/{app}/webhook", url="https://example.test/a/b")
        return [input for input in inputs if not _ON_NEW_APP.fullmatch(name_of(input.endpoint))]

    def refused_endpoints(self) -> list[ApiEndpoint]:
        """Return the endpoints that accepted no input."""
        accepted = {(sent.input.endpoint.method, sent.input.endpoint.path) for sent in self.sent if not sent.error}
        return [endpoint for endpoint in ENDPOINTS if (endpoint.method, endpoint.path) not in accepted]

    def missed_inputs(self) -> dict[str, str]:
        """Return the error of each large field that was never accepted, unless `PARSED_ONLY` expects that error."""
        missed = {}
        for name, error in self.refusals().items():
            handler, _, field = name.partition(" ")
            expected = PARSED_ONLY.get(name) or PARSED_ONLY.get(handler)
            if field and not (expected and expected in error.message):
                missed[name] = error.message
        return missed

    def refusals(self) -> dict[str, ServiceError]:
        """Return the last error of each input that was refused in every size."""
        accepted = {str(sent.input) for sent in self.sent if not sent.error}
        return {str(sent.input): sent.error for sent in self.sent if sent.error and str(sent.input) not in accepted}
