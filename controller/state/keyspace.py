"""Names the keys of the controller's state in discovery's store.

The scheduler and the deployer watch `/controller/wanted/`; what never changes (releases, artifacts), and what only
people read, is beside it.
"""

from __future__ import annotations

from hostd.types import APP_VOLUMES, CONTROLLER_LEADER

ROOT = "/controller/"
WANTED = ROOT + "wanted/"
APPS = WANTED + "apps/"
FORMATIONS = WANTED + "formations/"
DEPLOYMENTS = WANTED + "deployments/"
DELETED = WANTED + "deleted/"
VOLUMES = APP_VOLUMES
SCHEDULES = WANTED + "schedules/"

APP_NAMES = ROOT + "app_names/"
ARTIFACTS = ROOT + "artifacts/"
RELEASES = ROOT + "releases/"
RELEASE_NUMBERS = ROOT + "release_numbers/"
OUTCOMES = ROOT + "release_outcomes/"
DEPLOYING = ROOT + "deploying/"
DEPLOYMENT_EVENTS = ROOT + "deployment_events/"
SSH_KEYS = ROOT + "ssh_keys/"
EVENTS = ROOT + "events/"
RESTORING = ROOT + "restoring/"
LEADER = CONTROLLER_LEADER
WAITING = ROOT + "waiting"
"""By app and process type: why no node takes its jobs, as the leading controller saw it last."""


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
    """The prefix of an app's outcomes, or of a release's two keys `served` and `failed`."""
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


def deploying(app_id: str) -> str:
    """The lock that lets one deployment per app run; its value is the deployment's id."""
    return DEPLOYING + app_id


def deployment_events(deployment_id: str) -> str:
    return f"{DEPLOYMENT_EVENTS}{deployment_id}/"


def deleted(app_id: str) -> str:
    """The mark of a deleted app, kept until its last job has ended."""
    return DELETED + app_id


def restoring(app_id: str) -> str:
    """The journal of an app's unfinished restore."""
    return RESTORING + app_id


def volumes(app_id: str) -> str:
    return f"{VOLUMES}{app_id}."


def volume(app_id: str, name: str) -> str:
    return volumes(app_id) + name


def ssh_key(fingerprint: str) -> str:
    return SSH_KEYS + fingerprint.replace(":", "")
