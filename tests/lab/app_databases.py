"""Work with an app's databases on a lab machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import psycopg

from controller.model.resources import BackupReport, ResourceInfo
from vagrant.lab.databases import connect_from
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ProcessResult

BUILD_TIMEOUT_S = 2400.0
CONNECT_TIMEOUT_S = 30


@dataclass(frozen=True)
class DatabaseApp:
    """An app, and the node from which it is used."""

    node: Machine
    name: str

    @classmethod
    def create(cls, node: Machine, name: str, provider: str = "postgres") -> DatabaseApp:
        """Create an app with one resource. It has no code, so changing its resources restarts nothing."""
        node.run("flynn", "create", "-r", "", name)
        node.run("flynn", "-a", name, "resource", "add", provider, timeout_s=BUILD_TIMEOUT_S)
        return cls(node, name)

    def flynn(self, *args: str) -> str:
        return self.node.run("flynn", "-a", self.name, *args).strip()

    def try_flynn(self, *args: str) -> ProcessResult:
        return self.node.try_run("flynn", "-a", self.name, *args)

    def url(self, variable: str = "DATABASE_URL") -> str:
        return self.flynn("env", "get", variable)

    def connect(self, variable: str = "DATABASE_URL") -> psycopg.Connection[Any]:
        """Open a session through the node's router. This is faster than a client job."""
        return connect_from(self.node, self.url(variable), connect_timeout=CONNECT_TIMEOUT_S)

    def query(self, sql: str, variable: str = "DATABASE_URL") -> list[Any]:
        """Run SQL in a new session, and return the rows of its first statement."""
        with self.connect(variable) as session:
            cursor = session.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def resources(self, *options: str) -> list[ResourceInfo]:
        return msgspec.json.decode(self.flynn("resource", "list", "--json", *options), type=list[ResourceInfo])

    def restorable_spans(self) -> list[Any]:
        """Return the periods to which PostgreSQL can be restored."""
        return list(msgspec.json.decode(self.flynn("pg", "backups", "list", "--json"))["spans"])

    def backups(self, command: str = "pg") -> BackupReport:
        return msgspec.json.decode(self.flynn(command, "backups", "list", "--json"), type=BackupReport)
