"""Measure a drill with a large database and many files on a 1 GiB server, beside pgBackRest alone."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

from bench.measure import Row, row
from bench.support.shop_kit import (
    TIMEOUT_S,
    ShopKit,
    flynn,
    installed_machine,
    kit_lab,
    psql,
    wait_until_archived,
    write_kit,
)
from controller.admin.backup.inventory import readable_inventory
from controller.model.cluster import BucketAccess
from controller.model.resources import Appliance, RepositoryAccess
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import open_kit
from controller.state.resources.configs import repository_access
from hostd.runtime.cgroup.detect import find_mounts
from hostd.runtime.cgroup.tree import stat_value
from hostd.types.limits import MIB
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine

SERVER_MIB = 1024
SAMPLE_INTERVAL_S = 0.5
FILE_BYTES, FILES_PER_DIRECTORY = 4096, 1000
_ROWS_PER_MIB, _BATCH_COUNT = 3456, 10
_INSERT_SQL = """
CREATE TABLE IF NOT EXISTS filler (id int PRIMARY KEY, data text);
INSERT INTO filler SELECT id, repeat(encode(sha512(int4send(id)), 'hex'), 2) FROM generate_series({first}, {last}) id
"""
_ADD_FILES_SCRIPT = f"""
for number in $(seq "$0"); do
    mkdir -p /data/filler/$number
    head -c {FILE_BYTES * FILES_PER_DIRECTORY} /dev/urandom | split -b {FILE_BYTES} -a 3 - /data/filler/$number/
done
"""
_DIGEST_SCRIPT = "find /data/filler -type f | sort | xargs sha256sum | sha256sum"
_BASELINE_SCRIPT = """
set -e
export PGDATA=/data/pgdata PGHOST=/tmp PGPORT=5432 PATH=/usr/lib/postgresql/17/bin:$PATH
export PGBACKREST_PG1_PATH=$PGDATA PGBACKREST_STANZA=main PGBACKREST_LOG_LEVEL_FILE=off
install -d -o postgres -m 700 $PGDATA
as_postgres='setpriv --reuid postgres --regid postgres --clear-groups'
date +%s.%N
$as_postgres pgbackrest restore --process-max=4 >&2
$as_postgres pg_ctl start -W -s -l /tmp/log -o '-p 5432 -k /tmp -c ssl=off -c archive_mode=off'
until [ "$(psql -U postgres -Atc 'SELECT pg_is_in_recovery()' 2>/dev/null)" = f ]; do
    sleep 0.25
    [ -e $PGDATA/postmaster.pid ] || [ ! -s /tmp/log ] || { cat /tmp/log >&2; exit 1; }
done
date +%s.%N
"""


@dataclass
class DrillData:
    """The sizes of the data, and what the restored cluster must have."""

    database_mib: int
    file_count: int
    files_digest: str = ""

    @property
    def batch_rows(self) -> int:
        return self.database_mib * _ROWS_PER_MIB // _BATCH_COUNT

    def add(self, node: Machine) -> None:
        """Fill the volume and the database. The last tenth of the rows is only in the WAL."""
        flynn(node, "exec", "web", "--", "sh", "-ec", _ADD_FILES_SCRIPT, str(self.file_count // FILES_PER_DIRECTORY))
        self.files_digest = flynn(node, "exec", "web", "--", "sh", "-c", _DIGEST_SCRIPT)
        for number in range(_BATCH_COUNT):
            if number == _BATCH_COUNT - 1:
                wait_until_archived(node)  # Release 1.0.0 fails a backup while the archive is a minute behind.
                flynn(node, "pg", "backups", "create")
            psql(node, _INSERT_SQL.format(first=number * self.batch_rows + 1, last=(number + 1) * self.batch_rows))

    def check(self, node: Machine) -> None:
        if int(psql(node, "SELECT count(*) FROM filler")) != _BATCH_COUNT * self.batch_rows:
            raise RuntimeError("the restored database lacks rows")
        if flynn(node, "exec", "web", "--", "sh", "-c", _DIGEST_SCRIPT) != self.files_digest:
            raise RuntimeError("the restored volume has other files")


def find_server(kit: ShopKit) -> tuple[Appliance, RepositoryAccess]:
    """Return the kit's PostgreSQL server and its repository."""
    url, _, ca_file = kit.bucket.arguments
    access = BucketAccess(
        url=url,
        prefix=kit.prefix,
        region="us-east-1",
        access_key_id=kit.bucket.environment["AWS_ACCESS_KEY_ID"],
        secret_access_key=kit.bucket.environment["AWS_SECRET_ACCESS_KEY"],
        ca_pem=Path(ca_file).read_text(),
    )
    inventory = readable_inventory(asyncio.run(open_kit(access, RecoveryKey(kit.key))).items)
    (server,) = (appliance for appliance in inventory.appliances.values() if appliance.provider == "postgres")
    repository = repository_access(inventory, server.repository, access)
    assert repository is not None
    return server, repository


def pgbackrest_alone_s(node: Machine, server: Appliance, repository: RepositoryAccess) -> float:
    """Return the time that a restore with as many processes and the replay take, in a job like a member's."""
    bucket = repository.bucket
    assert bucket is not None
    settings = {
        "TYPE": "s3",
        "PATH": f"/{repository.key_path}",
        "CIPHER_TYPE": "aes-256-cbc",
        "CIPHER_PASS": repository.passphrase,
        "S3_ENDPOINT": urlsplit(bucket.url).netloc,
        "S3_BUCKET": urlsplit(bucket.url).path.strip("/"),
        "S3_URI_STYLE": "path",
        "S3_REGION": bucket.region,
        "S3_KEY": bucket.access_key_id,
        "S3_KEY_SECRET": bucket.secret_access_key,
        "STORAGE_CA_FILE": "/tmp/ca.pem",
    }
    script = "".join(f"export PGBACKREST_REPO1_{name}={shlex.quote(value)}\n" for name, value in settings.items())
    script += f"echo {shlex.quote(bucket.ca_pem)} >/tmp/ca.pem\n{_BASELINE_SCRIPT}"
    limits = (f"--memory={server.memory_bytes // MIB}", f"--volume-size={server.volume_bytes // MIB}")
    node.run("hostd", "image", "build", "postgres", timeout_s=TIMEOUT_S)
    command = ("hostd", "run", "--stdin", "--image=postgres", "--volume=data:/data", *limits, "bash")
    started_at, ended_at = map(float, node.run(*command, stdin=script, timeout_s=TIMEOUT_S).split())
    return ended_at - started_at


def seed_s(node: Machine, server: Appliance) -> float:
    """Return the time from the start of a member's restore until it accepts writes, according to its log."""
    (job,) = member_jobs(node, server.name, is_running=False)
    lines = node.try_run("hostd", "log", "--time", job.spec.id).text.splitlines()
    started, ended = (next(line for line in lines if text in line) for text in ("restoring from", "is the primary"))
    return (datetime.fromisoformat(ended.split()[0]) - datetime.fromisoformat(started.split()[0])).total_seconds()


def used_mib(node: Machine) -> tuple[float, float]:
    """Return the memory that a machine cannot reclaim, and its used disk space."""
    mounts = find_mounts()
    names = ("total_rss", "total_shmem") if "memory" in mounts.v1 else ("anon", "shmem")
    stat = Path(f"{mounts.v1.get('memory', mounts.v2)}/{node.link}/memory.stat").read_text()
    memory_bytes = sum(stat_value(stat, name) for name in names)
    return memory_bytes / MIB, shutil.disk_usage(node.root / "var/lib/hostd").used / MIB


def lift_memory_limit(node: Machine) -> None:
    """Give a machine all memory. A scan of the whole table can stall a small one, which then evicts the client."""
    if hierarchy := find_mounts().v1.get("memory"):
        for name in ("memory.memsw.limit_in_bytes", "memory.limit_in_bytes"):
            if (path := Path(hierarchy, node.link, name)).exists():
                path.write_text("-1")


def measure_kit(lab: Lab, kit: ShopKit, data: DrillData) -> list[Row]:
    server, repository = find_server(kit)
    with installed_machine(lab, "b", "") as node:
        baseline_s = pgbackrest_alone_s(node, server, repository)
    with installed_machine(lab, "b", "") as node, ThreadPoolExecutor() as pool:
        samples = [used_mib(node)]
        restore = pool.submit(kit.restore, node, "--drill")
        while not wait([restore], SAMPLE_INTERVAL_S).done:
            samples.append(used_mib(node))
        restore.result()
        elapsed_s = seed_s(node, server)
        kit.check_data(node, printed_orders=["before"])
        lift_memory_limit(node)
        data.check(node)
    memory_mib, disk_mib = zip(*samples, strict=True)
    data_mib = data.database_mib + data.file_count * FILE_BYTES / MIB
    return [
        row("drill_database", [elapsed_s], [baseline_s], "pgBackRest alone", "s"),
        row("drill_memory", [max(memory_mib)], [SERVER_MIB], "the server's memory", "MiB"),
        row("drill_disk", [max(disk_mib) - disk_mib[0]], [data_mib], "the rows and files", "MiB"),
    ]


def measure(rounds: int, database_mib: int = 5120, file_count: int = 100_000) -> list[Row]:
    """Return the rows `drill_database`, `drill_memory` and `drill_disk`. There is only one round."""
    data = DrillData(database_mib, file_count)
    with kit_lab() as (lab, bucket):
        kit = write_kit(lab, bucket, data.add)
        return measure_kit(Lab(lab.directory, memory_bytes=SERVER_MIB * MIB), kit, data)
