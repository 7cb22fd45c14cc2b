"""Set up a user in a sandbox and create apps as that user."""

from __future__ import annotations

from pathlib import Path

from vagrant.lab.sandbox import Sandbox, sh


def set_up_user(sandbox: Sandbox) -> None:
    """Give the sandbox's user an SSH key, an SSH configuration and a git identity."""
    ssh_dir = sandbox.home / ".ssh"
    ssh_dir.mkdir(mode=0o700)
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "me@lab", "-f", str(ssh_dir / "id_ed25519"))
    (ssh_dir / "config").write_text(
        f"Host *\n  IdentityFile {ssh_dir}/id_ed25519\n  IdentitiesOnly yes\n  StrictHostKeyChecking accept-new\n"
        f"  UserKnownHostsFile {ssh_dir}/known_hosts\n"
    )
    sandbox.run("git", "config", "--global", "user.email", "me@lab.test")
    sandbox.run("git", "config", "--global", "user.name", "Me")


def new_app(sandbox: Sandbox, name: str, source: Path, branch: str) -> Path:
    """Copy `source` into a new git repository, create an app for it, and return the repository's path."""
    repository = sandbox.directory / name
    sh("cp", "-r", str(source), str(repository))
    sandbox.run("git", "init", "-q", "-b", branch, cwd=repository)
    commit(sandbox, repository, "Hello")
    assert sandbox.run("flynn", "create", name, cwd=repository).out.startswith(f"Created {name}\n")
    return repository


def commit(sandbox: Sandbox, repository: Path, message: str) -> None:
    """Commit all changes in a repository."""
    sandbox.run("git", "add", "-A", cwd=repository)
    sandbox.run("git", "commit", "-q", "-m", message, cwd=repository)
