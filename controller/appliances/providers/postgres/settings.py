"""Render the settings of Patroni and PostgreSQL for a member. All functions are pure.

Source: Patroni 4.1 documentation, "YAML configuration settings" and "Dynamic configuration settings".
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres.client import BIN_DIR
from hostd.types.limits import MIB

CONNECTIONS_MAX = 200
LEASE_TTL_S = 20
"""The shortest lease that Patroni accepts."""
RESERVED_CONNECTIONS = 10
"""Further connections for the administrator, and as many for dumps. Replication has its own (`max_wal_senders`)."""
STOP_TIMEOUT_S = 45
"""How long Patroni waits for a primary to shut down cleanly. No other member can take over until it has stopped."""
ALLOWED_EXTENSIONS = (
    "autoinc",
    "bloom",
    "dict_xsyn",
    "earthdistance",
    "insert_username",
    "intagg",
    "moddatetime",
    "pg_stat_statements",
    "pgrowlocks",
    "pgstattuple",
    "sslinfo",
    "vector",
)
"""Extensions that a database's owner may create, in addition to those that PostgreSQL marks as trusted.

pgextwlist runs their scripts as the superuser, in a schema that the owner controls.
The review is under "Apps may create only reviewed PostgreSQL extensions" in docs/design/data.md.
"""
SECRETS_TAG = "secrets_revision"
"""Patroni copies this tag to its member key, which shows that it has reloaded its configuration."""
LOCALE_OPTIONS = {"encoding": "UTF8", "locale-provider": "builtin", "locale": "C.UTF-8"}
"""The built-in locale sorts the same way with every version of glibc, so updates cannot corrupt indexes."""
_ARCHIVE_SCRIPT = Path(__file__).with_name("archive.sh")
_PRELOADED_LIBRARIES = "pg_stat_statements,pgextwlist"
"""If each session loaded pgextwlist, a client's options could displace the settings of its role before that."""
_EXTENSION_SCRIPTS_DIR = Path(__file__).with_name("extension_scripts")
HBA_RULES = (
    "local all postgres trust",  # The socket is in a directory that only this job can see.
    "local replication all trust",
    "hostssl replication replicator all scram-sha-256",
    "hostssl all postgres all scram-sha-256",
    "hostnossl all postgres all reject",
    "host samerole all all scram-sha-256",  # A login may connect only to the database that is named after its group.
)


def patroni_name(number: int) -> str:
    """Return a member's name in Patroni, which is also the name of its replication slot."""
    return f"member_{number}"


def data_directory(member: LocalMember) -> Path:
    """Return PGDATA. It is not the mount point, because Patroni removes and renames it."""
    return member.data_dir / "pgdata"


def replication_ca_file(member: LocalMember) -> Path:
    """Return the CA file of replication connections. A standby cannot connect while it is missing."""
    return member.run_dir / "replication-ca.crt"


def peer_ca_file(member: LocalMember) -> Path:
    """Return the CA file of other connections between members. Patroni's API reloads it only under a new name."""
    return member.run_dir / f"peers{member.config.secrets.revision or ''}.crt"


def wal_limit_bytes(volume_bytes: int) -> int:
    """Return how much WAL a replication slot or the archive queue may retain."""
    return volume_bytes // 4


def wal_keep_bytes(volume_bytes: int) -> int:
    """Return how much WAL a server retains even without a replication slot."""
    return min(128 * MIB, volume_bytes // 16)


def cluster_settings(volume_bytes: int) -> dict[str, Any]:
    """Return the settings that all members share, which Patroni keeps in the store.

    Strict mode is turned on later. At bootstrap, Patroni would write an invalid `synchronous_standby_names` for it.
    """
    return {
        "ttl": LEASE_TTL_S,
        "loop_wait": 1,
        "retry_timeout": 8,
        "failsafe_mode": True,
        "synchronous_mode": "quorum",
        "synchronous_node_count": 1,
        "primary_start_timeout": 0,
        "primary_stop_timeout": STOP_TIMEOUT_S,
        "maximum_lag_on_failover": volume_bytes,  # The quorum check decides. This one uses a position that is stale.
        "postgresql": {
            "use_pg_rewind": True,
            "parameters": {
                "max_connections": CONNECTIONS_MAX + 2 * RESERVED_CONNECTIONS,
                "wal_keep_size": f"{wal_keep_bytes(volume_bytes) // MIB}MB",
            },
        },
    }


def server_parameters(memory_bytes: int, volume_bytes: int) -> dict[str, object]:
    """Return the parameters that are derived from the job's limits."""
    memory_mib, volume_mib = memory_bytes // MIB, volume_bytes // MIB
    return {
        "shared_buffers": f"{memory_mib // 4}MB",
        "effective_cache_size": f"{memory_mib * 3 // 4}MB",
        "maintenance_work_mem": f"{min(2048, memory_mib // 16)}MB",
        "work_mem": f"{max(2, memory_mib // 256)}MB",
        "min_wal_size": "32MB",
        "max_wal_size": f"{min(4096, volume_mib // 8)}MB",
        "max_slot_wal_keep_size": f"{wal_limit_bytes(volume_bytes) // MIB}MB",
        "temp_file_limit": f"{volume_mib // 4}MB",
        "superuser_reserved_connections": RESERVED_CONNECTIONS,
        "reserved_connections": RESERVED_CONNECTIONS,
        "authentication_timeout": "10s",  # A client occupies a connection slot before it has authenticated.
        "random_page_cost": 1.1,
        "jit": "off",
        "recovery_init_sync_method": "syncfs",  # The volume is its own file system. The default syncs file by file.
        "shared_preload_libraries": _PRELOADED_LIBRARIES,
        "extwlist.extensions": ",".join(ALLOWED_EXTENSIONS),
        "extwlist.custom_path": str(_EXTENSION_SCRIPTS_DIR),
        # Databases from Heroku can have their extensions in this schema. A schema that does not exist is ignored.
        "search_path": '"$user", public, heroku_ext',
        "log_checkpoints": "off",
        "timezone": "UTC",
    }


def extension_parameters(extensions: Collection[str], database: str, *, is_in_use: bool) -> dict[str, object]:
    """Return what optional extensions change in `server_parameters`. Only a server that is in use starts jobs."""
    parameters: dict[str, object] = {"extwlist.extensions": ",".join((*ALLOWED_EXTENSIONS, *extensions))}
    if "pg_cron" not in extensions:
        return parameters
    return parameters | {
        "shared_preload_libraries": f"{_PRELOADED_LIBRARIES},pg_cron",
        "cron.database_name": database,
        "cron.use_background_workers": "on",  # Otherwise it connects to the host and port in a job's row.
        "cron.enable_superuser_jobs": "off",
        "cron.log_statement": "off",
        "cron.launch_active_jobs": "on" if is_in_use else "off",
    }


def member_parameters(member: LocalMember) -> dict[str, object]:
    """Return the parameters that follow from a member's limits, its extensions and the use of its database."""
    config = member.config
    database = config.databases[0].name if config.databases else "postgres"  # A server with extensions has only one.
    is_in_use = config.is_spare is False and not config.is_drill
    parameters = server_parameters(member.memory_bytes, config.volume_bytes)
    return parameters | extension_parameters(member.extensions, database, is_in_use=is_in_use)


def standalone_parameters(member: LocalMember) -> dict[str, object]:
    """Return the parameters of a disposable server. On the command line, they override all files of its original."""
    return member_parameters(member) | {
        "listen_addresses": "0.0.0.0",  # noqa: S104 — the job has its own network
        "port": member.ports[0],
        "unix_socket_directories": member.run_dir,
        "hba_file": member.run_dir / "pg_hba.conf",
        "max_connections": CONNECTIONS_MAX + 2 * RESERVED_CONNECTIONS,
        "ssl": "on",
        "ssl_cert_file": member.run_dir / "tls.crt",
        "ssl_key_file": member.run_dir / "tls.key",
        "archive_mode": "off",
        "synchronous_standby_names": "",
        "max_logical_replication_workers": 0,  # A subscription would take changes that belong to the original.
    }


def patroni_config(member: LocalMember, env: Mapping[str, str], archive_command: Sequence[str]) -> dict[str, Any]:
    """Return a member's configuration file. `env` has the job's store credentials.

    Members authenticate each other with the appliance's certificate. It names no IP address, so only the chain is
    checked.
    """
    certificate, private_key = str(member.run_dir / "tls.crt"), str(member.run_dir / "tls.key")
    tls = {"certfile": certificate, "keyfile": private_key}
    namespace, scope = store_keys.patroni_prefix(member.config.id).strip("/").split("/")
    return {
        "namespace": f"/{namespace}/",
        "scope": scope,
        "name": patroni_name(member.number),
        "tags": {SECRETS_TAG: member.config.secrets.revision} if member.config.secrets.revision else {},
        "log": {"deduplicate_heartbeat_logs": True},
        "restapi": {
            "listen": f"0.0.0.0:{member.ports[1]}",
            "connect_address": f"{member.host_ip}:{member.ports[1]}",
            "cafile": str(peer_ca_file(member)),
            "verify_client": "required",
            **tls,
        },
        "ctl": {"cacert": str(peer_ca_file(member)), "insecure": True, **tls},
        "etcd3": {
            "hosts": [urlsplit(env["STORE_URL"]).netloc],
            "protocol": "https",
            "use_proxies": True,
            "cacert": env["STORE_CA"],
            "cert": env["STORE_CERT"],
            "key": env["STORE_KEY"],
        },
        "bootstrap": {
            "dcs": cluster_settings(member.config.volume_bytes),
            "initdb": [*({name: value} for name, value in LOCALE_OPTIONS.items()), "data-checksums"],
        },
        "watchdog": {"mode": "off"},
        "postgresql": _postgresql_section(member, certificate, private_key, archive_command),
    }


def _postgresql_section(
    member: LocalMember, certificate: str, private_key: str, archive_command: Sequence[str]
) -> dict[str, Any]:
    ca_file = str(peer_ca_file(member))
    login = {"password": member.config.secrets.admin_password, "sslmode": "verify-ca", "sslrootcert": ca_file}
    return {
        "listen": f"0.0.0.0:{member.ports[0]}",
        "connect_address": f"{member.host_ip}:{member.ports[0]}",
        "data_dir": str(data_directory(member)),
        "bin_dir": str(BIN_DIR),
        "pgpass": str(member.run_dir / "pgpass"),
        "use_unix_socket": True,
        "use_unix_socket_repl": True,
        "remove_data_directory_on_rewind_failure": True,
        "basebackup": {"checkpoint": "fast"},
        "authentication": {
            "superuser": {"username": "postgres", **login},
            "replication": {"username": "replicator", **login, "sslrootcert": str(replication_ca_file(member))},
        },
        "pg_hba": HBA_RULES,
        "parameters": member_parameters(member)
        | {
            "unix_socket_directories": str(member.run_dir),
            "ssl": "on",
            "ssl_cert_file": certificate,
            "ssl_key_file": private_key,
            "archive_mode": "on",
            "archive_command": shlex.join(("sh", str(_ARCHIVE_SCRIPT), "%p", *archive_command)),
            "archive_timeout": "30s",  # Each switch ends a 16 MiB segment, which counts toward the archive queue.
            "wal_receiver_timeout": "15s",
            "wal_sender_timeout": "15s",
            "wal_retrieve_retry_interval": "250ms",
            "tcp_keepalives_idle": 30,
            "tcp_keepalives_interval": 10,
            "tcp_keepalives_count": 3,
        },
    }
