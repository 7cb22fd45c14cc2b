"""The layout of the controller's keys in the store.

The desired state is under `/controller/desired/`, so that one watch covers it. Immutable records (releases and
artifacts) and informational records are outside that prefix.
"""

from __future__ import annotations

from hostd.types import APP_VOLUMES, CONTROLLER_LEADER

ROOT = "/controller/"
DESIRED = ROOT + "desired/"
APPS = DESIRED + "apps/"
FORMATIONS = DESIRED + "formations/"
DEPLOYMENTS = DESIRED + "deployments/"
TOMBSTONES = DESIRED + "deleted/"
VOLUMES = APP_VOLUMES
SCHEDULES = DESIRED + "schedules/"

APP_NAMES = ROOT + "app_names/"
ARTIFACTS = ROOT + "artifacts/"
RELEASES = ROOT + "releases/"
RELEASE_NUMBERS = ROOT + "release_numbers/"
OUTCOMES = ROOT + "release_outcomes/"
DEPLOYMENT_LOCKS = ROOT + "deploying/"
DEPLOYMENT_EVENTS = ROOT + "deployment_events/"
SSH_KEYS = ROOT + "ssh_keys/"
EVENTS = ROOT + "events/"
RESTORE_JOURNALS = ROOT + "restoring/"
LEADER = CONTROLLER_LEADER
WAITING_REASONS = ROOT + "waiting"
"""The leader's latest reasons why jobs cannot be placed, by app ID and process type."""


def app(app_id: str) -> str:
    return APPS + app_id


def app_name(name: str) -> str:
    return APP_NAMES + name


def artifact(artifact_id: str) -> str:
    return ARTIFACTS + artifact_id


def releases(app_id: str) -> str:
    return f"{RELEASES}{app_id}/"


def release(app_id: str, release_id: str) -> str:
    return releases(app_id) + release_id


def outcomes(app_id: str, release_id: str = "") -> str:
    """Return the prefix of an app's release outcomes, or of one release's `served` and `failed` keys."""
    return f"{OUTCOMES}{app_id}/" + (f"{release_id}/" if release_id else "")


def release_number(app_id: str) -> str:
    return RELEASE_NUMBERS + app_id


def formations(app_id: str) -> str:
    return f"{FORMATIONS}{app_id}/"


def formation(app_id: str, release_id: str) -> str:
    return formations(app_id) + release_id


def schedules(app_id: str) -> str:
    return f"{SCHEDULES}{app_id}/"


def schedule(app_id: str, name: str) -> str:
    return schedules(app_id) + name


def deployment(deployment_id: str) -> str:
    return DEPLOYMENTS + deployment_id


def deployment_lock(app_id: str) -> str:
    """Return the key of an app's deployment lock. Its value is the ID of the running deployment."""
    return DEPLOYMENT_LOCKS + app_id


def deployment_events(deployment_id: str) -> str:
    return f"{DEPLOYMENT_EVENTS}{deployment_id}/"


def tombstone(app_id: str) -> str:
    """Return the key of a deleted app's tombstone, which is kept until the app has been cleaned up."""
    return TOMBSTONES + app_id


def restore_journal(app_id: str) -> str:
    """Return the key of the journal of an app's unfinished restore."""
    return RESTORE_JOURNALS + app_id


def volumes(app_id: str) -> str:
    return f"{VOLUMES}{app_id}."


def volume(app_id: str, name: str) -> str:
    return volumes(app_id) + name


def ssh_key(fingerprint: str) -> str:
    return SSH_KEYS + fingerprint.replace(":", "")
