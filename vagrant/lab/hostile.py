"""A hostile deployer, which sends seeded requests of extreme size that are valid by the OpenAPI document.

A request with every field at its maximum would always be refused, and would test little. Each generated request
therefore has plausible values, and inflates only a few fields. Scripted attacks add the sequences that did harm once.
"""

from __future__ import annotations

import asyncio
import random
import re
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient

JsonSchema = dict[str, Any]
TEAM_QUOTA = ("jobs=8", "memory=8G", "disk=64G")
"""The quota of the hostile team. Without one, a deployer may fill the nodes with ordinary jobs."""
REQUEST_TIMEOUT_S = 120.0
_BODY_SIZES_BYTES = (2_000, 25_000, 90_000, 600_000)
_ELEMENT_BYTES = 24
_COMMAND = ["sleep", "600"]
_OMITTED_OPERATIONS = re.compile(r"delete /apps/\{app\}|.*/(attach|exec|builds|upload|changes|events|wait)")
"""These would remove the attacker's app, contact other hosts, or never end."""


class ExtremeRequests:
    """The generator. `known` has values that the controller accepts, by the name of a field or path parameter."""

    def __init__(self, document: dict[str, Any], seed: int, known: dict[str, Any]) -> None:
        self.known = known | {"cron_expression": "* * * * *", "time_zone": "UTC", "type": "web", "id": ""}
        self._random = random.Random(seed)
        self.preferred: set[tuple[str, str]] = set()
        self._schemas = document["components"]["schemas"]
        self.operations: dict[tuple[str, str], JsonSchema | None] = {
            (method.upper(), path): operation.get("requestBody")
            and operation["requestBody"]["content"]["application/json"]["schema"]
            for path, methods in document["paths"].items()
            for method, operation in methods.items()
            if path.startswith("/apps") or method == "get"
            if not _OMITTED_OPERATIONS.fullmatch(f"{method} {path}")
        }

    def choose_operation(self) -> tuple[str, str]:
        """Return a method and a path template."""
        weights = [16 if operation in self.preferred else 1 for operation in self.operations]
        return self._random.choices(list(self.operations), weights)[0]

    def path(self, template: str) -> str:
        return re.sub(r"\{(\w+)\}", lambda match: self.known.get(match[1], "a" * 2000), template)

    def body(self, method: str, template: str) -> Any:
        """Return a body for an operation, or `None` if it takes none."""
        schema = self.operations[method, template]
        return schema and self._value(schema, "", self._random.choice(_BODY_SIZES_BYTES))

    def _value(self, schema: JsonSchema, name: str, size_bytes: int) -> Any:
        """Return a value that is as large as its schema and roughly `size_bytes` allow."""
        match schema:
            case {"$ref": reference}:
                return self._value(self._schemas[reference.rpartition("/")[2]], name, size_bytes)
            case {"anyOf": members}:
                return self._value(self._random.choice(members), name, size_bytes)
            case {"enum": values}:
                return self._random.choice(values)
            case {"properties": _}:
                return self._struct(schema, size_bytes)
            case {"pattern": str(pattern)} if hex_digits := re.fullmatch(r"\^\[0-9a-f\]\{(\d+)\}\\Z", pattern):
                return "a" * int(hex_digits[1])
            case {"pattern": str(pattern)} if re.match(pattern, ""):  # An optional commit or digest.
                return ""
            case {"type": "string"}:
                start = f"{'/' if name in ('path', 'working_dir') else ''}a{self._random.getrandbits(32):x}"
                return start.ljust(size_bytes, "a")[: schema["maxLength"]]
            case {"prefixItems": members}:
                return [self._value(member, name, 0) for member in members]
            case {"type": "array"}:
                count = self._count(schema["maxItems"], size_bytes)
                return [self._value(schema["items"], name, size_bytes // count) for _ in range(count)]
            case {"type": "object"}:
                count = self._count(schema["maxProperties"], size_bytes)
                keys = ["web", *(f"k{number}" for number in range(1, count))]
                return {key: self._value(schema["additionalProperties"], name, size_bytes // count) for key in keys}
            case {"type": "integer" | "number"}:
                minimum = schema["exclusiveMinimum"] + 1 if "exclusiveMinimum" in schema else schema.get("minimum", -1)
                extremes = (minimum, schema.get("maximum", 2**63 - 1))
                return min(self._random.choice((1, 4, 500, 65535, *extremes)), extremes[1]) if size_bytes else 1
        return self._random.random() < 0.5 if schema["type"] == "boolean" else None

    def _count(self, count_max: int, size_bytes: int) -> int:
        """Choose between as many elements as possible and a few large ones."""
        return max(1, min(count_max, size_bytes // _ELEMENT_BYTES, self._random.choice((1, 6, count_max, count_max))))

    def _struct(self, schema: JsonSchema, size_bytes: int) -> dict[str, Any]:
        fields = schema["properties"]
        inflated = self._random.sample(list(fields), min(len(fields), self._random.randint(1, 2))) if size_bytes else []
        return {
            name: self.known[name]
            if name in self.known and self._random.random() < 0.9
            else self._value(fields[name], name, size_bytes // len(inflated) if name in inflated else 0)
            for name in (*schema["required"], *inflated)
        }


class HostileDeployer:
    """The attacker of one deployed app. A seed fixes the requests, and concurrent workers may reorder them.

    Attributes:
        statuses: The number of responses by method, path template and status.
        failures: Internal errors, requests without a response, and attacks that should have been refused.
    """

    def __init__(self, http: HttpClient, requests: ExtremeRequests) -> None:
        self._http = http
        self.requests = requests
        self.statuses: Counter[tuple[str, str, int]] = Counter()
        self.accepted_bytes = 0
        self.failures: list[str] = []

    @classmethod
    async def create(cls, http: HttpClient, app: str, seed: int) -> HostileDeployer:
        document = await http.request("GET", "/openapi.json", into=dict[str, Any])
        release = await http.request("GET", f"/apps/{app}/release", into=dict[str, Any])
        known = {"app": app, "artifact_ids": release["artifact_ids"]}
        requests = ExtremeRequests(document, seed, known | dict.fromkeys(("release", "release_id"), release["id"]))
        for (method, template), schema in requests.operations.items():
            if schema:  # Prefer the operations whose bodies the controller reads for this caller.
                status, _ = await http.exchange(
                    method, requests.path(template), data=b"[]", timeout_s=REQUEST_TIMEOUT_S
                )
                if status == 400:
                    requests.preferred.add((method, template))
        return cls(http, requests)

    async def send(self, method: str, template: str, body: Any) -> bool:
        """Send a request, and return whether it was accepted. Later requests refer to the newest release."""
        path, data = self.requests.path(template), b"" if body is None else msgspec.json.encode(body)
        try:
            status, reply = await self._http.exchange(method, path, data=data, timeout_s=REQUEST_TIMEOUT_S)
        except ServiceError as error:
            self.statuses[method, template, 0] += 1
            if not data:  # A server may close the connection instead of reading a body that it has refused.
                self.failures.append(f"{method} {template}: {error.message[-200:]}")
            await asyncio.sleep(1)
            return False
        self.statuses[method, template, status] += 1
        if status == 500:
            self.failures.append(f"{method} {template}: internal error for {data[:300]!r}")
        if status == 200 and (method, template) == ("POST", "/apps/{app}/releases"):
            self.requests.known |= dict.fromkeys(("release", "release_id"), msgspec.json.decode(reply)["id"])
        self.accepted_bytes += len(data) if status < 300 else 0
        return status < 300

    async def _release_and_scale(self, processes: dict[str, Any], counts: list[int], **fields: Any) -> bool:
        release = {"artifact_ids": self.requests.known["artifact_ids"], "processes": processes} | fields
        if not await self.send("POST", "/apps/{app}/releases", release):
            return False
        release_id = self.requests.known["release_id"]
        for count in counts:
            scale = {"release_id": release_id, "processes": dict.fromkeys(processes, count)}
            await self.send("PUT", "/apps/{app}/scale", scale)
            await asyncio.sleep(1)
        return True

    async def run_scripted_attacks(self) -> None:
        """Send the two releases that disabled 0.3.0, and then the largest of each kind that may be accepted."""
        batch = {"args": _COMMAND, "resources": {"is_batch": True, "memory_bytes": 2**26}}
        repeated_ids = self.requests.known["artifact_ids"][:1] * 10_000
        if await self._release_and_scale({"batch": batch}, [500], artifact_ids=repeated_ids):
            self.failures.append("a release with 10,000 artifacts was accepted")
        if await self._release_and_scale({"ports": batch | {"ports": [{}] * 2900}}, [1, 0]):
            self.failures.append("a release with 2,900 ports was accepted")
        files = [{"path": f"/files/{number}", "content": "a" * 6000} for number in range(64)]
        env = {f"V{number}": "a" * 10 for number in range(4000)}
        await self._release_and_scale({"batch": batch | {"files": files}}, [500, 4, 0], env=env)
        new_types = [f"ports{self.statuses.total()}-{number}" for number in range(4)]
        await self._release_and_scale(dict.fromkeys(new_types, batch | {"ports": [{}] * 64}), [500, 1, 0])

    async def run(self, is_done: Callable[[], bool], worker_count: int = 8) -> None:
        """Attack without a pause until `is_done`. The scripted attacks run first, and then beside the workers."""

        async def send_generated() -> None:
            while not is_done():
                method, template = self.requests.choose_operation()
                await self.send(method, template, self.requests.body(method, template))

        await self.run_scripted_attacks()
        async with asyncio.TaskGroup() as group:
            for _ in range(worker_count):
                group.create_task(send_generated())
            while not is_done():
                await self.run_scripted_attacks()

    def summary(self) -> str:
        counts = Counter(status for _, _, status in self.statuses.elements())
        return f"responses by status: {dict(sorted(counts.items()))}; {self.accepted_bytes} bytes accepted"


@asynccontextmanager
async def controller_client(address: str, token: str) -> AsyncIterator[HttpClient]:
    """Connect to a lab's controller through the router at `address`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    async with HttpClient(f"https://{address}", key=token, tls=context, timeout_s=REQUEST_TIMEOUT_S) as http:
        yield http.with_headers({"Host": "controller.flynn.test"})


async def attack_node(address: str, token: str, app: str, seed: int, is_done: Callable[[], bool]) -> HostileDeployer:
    """Attack a lab's controller, and return the results."""
    async with controller_client(address, token) as http:
        attacker = await HostileDeployer.create(http, app, seed)
        await attacker.run(is_done)
    return attacker
