"""Give a running member its appliance's current password, certificates and settings, without a restart."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Sequence

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.client import query, socket_env
from controller.model.resources import PatroniMember
from discovery.kit.files import write_private

_RELOAD_POLL_INTERVAL_S = 0.5
ALTER_ROLES_SQL = """
-- The standbys may need this password before they can confirm a commit. If it is lost, the next primary repeats it.
SET synchronous_commit = local;
ALTER ROLE postgres PASSWORD '{password}';
ALTER ROLE replicator PASSWORD '{password}';
"""
END_SESSIONS_SQL = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE usename IN ('postgres', 'replicator') AND client_addr IS NOT NULL;
"""


class CredentialReloader:
    """The files and roles that hold an appliance's secrets. Creating it writes the files, including `patroni.yml`."""

    def __init__(self, member: LocalMember, archive_command: Sequence[str]) -> None:
        self._member = member
        self._archive_command = archive_command
        self._role_password = ""
        """What this member has set since it became the primary."""
        self._session_password = member.config.secrets.admin_password
        """The oldest password that an open session may have used."""
        self._write_files()

    def _write_files(self) -> None:
        member = self._member
        secrets = member.config.secrets
        self._written = (secrets, settings.member_parameters(member))
        write_private(member.run_dir / "tls.crt", secrets.certificate)
        write_private(member.run_dir / "tls.key", secrets.private_key)
        write_private(settings.peer_ca_file(member), secrets.trusted_pem)
        if settings.replication_ca_file(member).exists():  # Creating it would lift a fence.
            write_private(settings.replication_ca_file(member), secrets.trusted_pem)
        config = settings.patroni_config(member, os.environ, self._archive_command)
        write_private(member.run_dir / "patroni.yml", json.dumps(config))  # JSON is valid YAML.

    async def apply(self, patroni: asyncio.subprocess.Process, own_key: PatroniMember | None) -> float | None:
        """Take the next step, and return the seconds until another one is due. Raises `EngineFailed`."""
        member, secrets = self._member, self._member.config.secrets
        env = socket_env(member.run_dir, member.ports[0])
        if (secrets, settings.member_parameters(member)) != self._written:
            if own_key is None:  # Patroni may have no signal handler yet.
                return _RELOAD_POLL_INTERVAL_S
            self._write_files()
            patroni.send_signal(signal.SIGHUP)
        if member.role != "primary":
            self._role_password = ""
        elif self._role_password != secrets.admin_password:
            await query(env, ALTER_ROLES_SQL.format(password=secrets.admin_password))
            self._role_password = secrets.admin_password
        tags = own_key.tags if own_key and own_key.tags else {}
        if secrets.revision and tags.get(settings.SECRETS_TAG) != secrets.revision:
            return _RELOAD_POLL_INTERVAL_S
        is_last_step = not secrets.other_certificates  # All members have the password by then, and can reconnect.
        if is_last_step and member.role != "starting" and self._session_password != secrets.admin_password:
            await query(env, END_SESSIONS_SQL)
            self._session_password = secrets.admin_password
        member.secrets_revision = secrets.revision or ""
        return None
