"""`make release`: build, audit and sign a release for this machine's architecture. See docs/releases.md."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import click

from discovery.wire.errors import ServiceError
from discovery.wire.version import VERSION
from release_builder import archive, contents, gate
from release_builder.audit import audit
from release_builder.feed import write_feed
from rootfs.build.client import build_wheel
from rootfs.errors import RootfsError

KEY_DIR = Path.home() / ".config/hostd"
_DIRECTORY = click.Path(file_okay=False, resolve_path=True, path_type=Path)


def default_key(key_dir: Path, for_test: bool) -> Path:
    """Return the private key that signs if the caller names none, and create it on first use.

    A file for a test has the same name as a release, but has not passed the gate. It gets a key of its own, so that
    clusters which run a real release refuse it if it is published by mistake.
    """
    key_file = key_dir / ("test-key" if for_test else "release-key")
    if not key_file.exists():
        archive.create_key(key_file)
        click.echo(f"Created the signing key {key_file}.")
        if not for_test:
            click.echo("Back it up: nodes accept updates only from this key.")
    return key_file


def _require_gate_record() -> gate.GateRecord:
    try:
        return gate.require_complete_record(contents.ROOT)
    except gate.CommitNotVerified as error:
        hint = "Run `make test-all` on a commit first. If the file is only for a test, run `make release FOR_TEST=1`."
        raise click.ClickException(f"cannot release, because {error}.\n{hint}") from error


def _describe_record(record: gate.GateRecord) -> str:
    lines = [f"Commit {record.commit[:12]} has passed `make test-all`."]
    for name, part in record.parts.items():
        lines += [f"  Skipped in {name}: {reason} ({count})" for reason, count in part.skipped_test_counts.items()]
    return "\n".join(lines)


def _audit(work_dir: Path, policy: str) -> str:
    """Return the audit's report. Raises `ClickException` if it has advisories that the policy does not allow."""
    if policy == "skip":
        return "Not audited: the audit was skipped.\n"
    report = audit(work_dir)
    if report.has_advisories and policy == "fail":
        raise click.ClickException(f"{report.text}\nUpdate these libraries, or accept the advisories with AUDIT=warn.")
    return report.text


def _build(
    work_dir: Path,
    key_file: Path,
    output_dir: Path,
    image_cache_dir: Path,
    audit_policy: str,
    record: gate.GateRecord | None,
) -> None:
    """Build and sign the release. `record` is None if the file is only for a test."""
    publisher_key = archive.public_key(key_file)  # A wrong key must fail before the long steps.
    audit_text = _audit(work_dir, audit_policy)
    tree, release_file = work_dir / "tree", output_dir / f"hostd-{VERSION}-{os.uname().machine}.run"
    contents.assemble(tree, image_cache_dir, click.echo)
    if record and _require_gate_record().commit != record.commit:  # The steps above read the checkout for minutes.
        raise click.ClickException("another commit was checked out during the build. Run `make release` again.")
    output_dir.mkdir(parents=True, exist_ok=True)
    archive.write_release(tree, key_file, release_file)
    shutil.copyfile(tree / contents.SBOM_PATH, release_file.with_suffix(".cdx.json"))
    release_file.with_suffix(".audit.txt").write_text(audit_text)
    build_wheel(tree / "source", output_dir)
    (output_dir / "install.sh").write_text(archive.installer(publisher_key))
    (output_dir / "release-key.pub").write_text(publisher_key + "\n")
    write_feed(output_dir)
    files = [path for path in output_dir.iterdir() if path.is_file() and path.name != "SHA256SUMS"]
    (output_dir / "SHA256SUMS").write_text(archive.checksums(output_dir, files))
    click.echo(f"\n{audit_text.rstrip()}\n\nWrote {release_file} ({release_file.stat().st_size >> 20} MiB).")
    click.echo(f"To install it, run this as root on a server: sh {release_file.name}")
    if not record:
        click.echo("This file is only for a test. Do not publish it.")


@click.command()
@click.option("--key", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="The SSH key that signs.")
@click.option("--output", type=_DIRECTORY, default=contents.ROOT / "dist", help="The directory for the results.")
@click.option("--image-cache", type=_DIRECTORY, help="Reuse this cache's layers, whose packages may be outdated.")
@click.option("--audit", "audit_policy", type=click.Choice(["fail", "warn", "skip"]), default="fail")
@click.option(
    "--for-test", is_flag=True, help="The file is only for a test, so its commit need not have passed the gate."
)
def main(key: Path | None, output: Path, image_cache: Path | None, audit_policy: str, for_test: bool) -> None:
    """Build a signed release from this checkout."""
    record = None if for_test else _require_gate_record()
    if record:
        click.echo(_describe_record(record))
    if os.geteuid() != 0:
        raise click.ClickException("building the images requires root. Try: sudo make release")
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="hostd-release-", dir="/var/tmp") as directory:
        try:
            image_cache_dir = image_cache or Path(directory, "cache")
            key_file = key or default_key(KEY_DIR, for_test)
            _build(Path(directory), key_file, output, image_cache_dir, audit_policy, record)
        except (RootfsError, ServiceError) as error:
            raise click.ClickException(f"{error}\n{error.hint}") from error
        except (OSError, subprocess.CalledProcessError) as error:
            raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
