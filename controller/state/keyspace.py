"""The layout of the controller's keys in the store.

The desired state is under `/controller/desired/`, so that one watch covers it. Immutable records (releases and
artifacts) and informational records are outside that prefix.
"""

from __future__ import annotations

from hostd.types import APP_VOLUMES_PREFIX, CONTROLLER_LEADER_KEY, LOG_DRAINS_PREFIX, PROBLEMS_PREFIX
from router.client import SLEEP_PREFIX

ROOT_PREFIX = "/controller/"
DESIRED_PREFIX = ROOT_PREFIX + "desired/"
APPS_PREFIX = DESIRED_PREFIX + "apps/"
FORMATIONS_PREFIX = DESIRED_PREFIX + "formations/"
DEPLOYMENTS_PREFIX = DESIRED_PREFIX + "deployments/"
TOMBSTONES_PREFIX = DESIRED_PREFIX + "deleted/"
TRASH_PREFIX = DESIRED_PREFIX + "trash/"
ROUTE_MOVES_PREFIX = DESIRED_PREFIX + "route_moves/"
VOLUMES_PREFIX = APP_VOLUMES_PREFIX
SCHEDULES_PREFIX = DESIRED_PREFIX + "schedules/"
AUTOSCALE_RULES_PREFIX = DESIRED_PREFIX + "autoscaling/"
SLEEP_STATES_PREFIX = SLEEP_PREFIX
RESOURCE_ENV_PREFIX = DESIRED_PREFIX + "resource_env/"

APP_NAMES_PREFIX = ROOT_PREFIX + "app_names/"
ARTIFACTS_PREFIX = ROOT_PREFIX + "artifacts/"
RELEASES_PREFIX = ROOT_PREFIX + "releases/"
RELEASE_NUMBERS_PREFIX = ROOT_PREFIX + "release_numbers/"
OUTCOMES_PREFIX = ROOT_PREFIX + "release_outcomes/"
DEPLOYMENT_LOCKS_PREFIX = ROOT_PREFIX + "deploying/"
DEPLOYMENT_EVENTS_PREFIX = ROOT_PREFIX + "deployment_events/"
SSH_KEYS_PREFIX = ROOT_PREFIX + "ssh_keys/"
AUTH_PREFIX = ROOT_PREFIX + "auth/"
AUTH_VERSION_KEY = AUTH_PREFIX + "version"
"""It sorts last under its prefix, so a restore writes it after the records that controllers must reload."""
USERS_PREFIX = AUTH_PREFIX + "users/"
TEAMS_PREFIX = AUTH_PREFIX + "teams/"
TOKENS_PREFIX = AUTH_PREFIX + "tokens/"
REGISTRIES_KEY = ROOT_PREFIX + "registries"
EVENTS_PREFIX = ROOT_PREFIX + "events/"
PARKED_PREFIX = ROOT_PREFIX + "parked/"
AUDIT_PREFIX = ROOT_PREFIX + "audit/"
RESTORE_JOURNALS_PREFIX = ROOT_PREFIX + "restoring/"
WEBHOOKS_PREFIX = ROOT_PREFIX + "webhooks/"
WEBHOOK_QUEUES_PREFIX = ROOT_PREFIX + "webhook_queues/"
WEBHOOK_OUTPUTS_PREFIX = ROOT_PREFIX + "webhook_outputs/"
ALERT_CHANNELS_PREFIX = ROOT_PREFIX + "alert_channels/"
ALERT_CHANNEL_PROBLEMS_PREFIX = PROBLEMS_PREFIX + "alert-channels/"
MONITOR_PREFIX = ROOT_PREFIX + "monitor/"
"""What the leader has observed and reported. It describes this cluster only, so backups omit it."""
CURRENT_PROBLEMS_PREFIX = MONITOR_PREFIX + "problems/"
ALERTS_PREFIX = MONITOR_PREFIX + "alerts/"
NODE_LIST_KEY = MONITOR_PREFIX + "nodes"
SIGNIN_PREFIX = ROOT_PREFIX + "signin/"
CREDENTIALS_PREFIX = SIGNIN_PREFIX + "credentials/"
SETUP_LINKS_PREFIX = SIGNIN_PREFIX + "links/"
OIDC_PROVIDER_KEY = SIGNIN_PREFIX + "oidc"
LEADER_KEY = CONTROLLER_LEADER_KEY
CLUSTER_CA_KEY = ROOT_PREFIX + "cluster_ca"
"""The certificate and the private key of the CA for routed names. Deleting it replaces the CA."""
CERTIFICATE_PROBLEMS_KEY = PROBLEMS_PREFIX + "certificates"
WAITING_REASONS_KEY = ROOT_PREFIX + "waiting"
"""The leader's latest reasons why jobs cannot be placed, by app ID and process type."""


def app(app_id: str) -> str:
    return APPS_PREFIX + app_id


def app_name(name: str) -> str:
    return APP_NAMES_PREFIX + name


def artifact(artifact_id: str) -> str:
    return ARTIFACTS_PREFIX + artifact_id


def releases(app_id: str) -> str:
    return f"{RELEASES_PREFIX}{app_id}/"


def release(app_id: str, release_id: str) -> str:
    return releases(app_id) + release_id


def outcomes(app_id: str, release_id: str = "") -> str:
    """Return the prefix of an app's release outcomes, or of one release's `served` and `failed` keys."""
    return f"{OUTCOMES_PREFIX}{app_id}/" + (f"{release_id}/" if release_id else "")


def release_number(app_id: str) -> str:
    return RELEASE_NUMBERS_PREFIX + app_id


def formations(app_id: str) -> str:
    return f"{FORMATIONS_PREFIX}{app_id}/"


def formation(app_id: str, release_id: str) -> str:
    return formations(app_id) + release_id


def schedules(app_id: str) -> str:
    return f"{SCHEDULES_PREFIX}{app_id}/"


def schedule(app_id: str, name: str) -> str:
    return schedules(app_id) + name


def autoscale_rules(app_id: str) -> str:
    return f"{AUTOSCALE_RULES_PREFIX}{app_id}/"


def autoscale_rule(app_id: str, type: str) -> str:
    return autoscale_rules(app_id) + type


def resource_env(app_id: str) -> str:
    """Return the key of the variables that an app's resources set. They take precedence over its release's."""
    return RESOURCE_ENV_PREFIX + app_id


def sleep_state(app_id: str) -> str:
    """Return the key of an app's `router.types.SleepState`."""
    return SLEEP_STATES_PREFIX + app_id


def deployment(deployment_id: str) -> str:
    return DEPLOYMENTS_PREFIX + deployment_id


def deployment_lock(app_id: str) -> str:
    """Return the key of an app's deployment lock. Its value is the ID of the running deployment."""
    return DEPLOYMENT_LOCKS_PREFIX + app_id


def deployment_events(deployment_id: str) -> str:
    return f"{DEPLOYMENT_EVENTS_PREFIX}{deployment_id}/"


def trashed_app(app_id: str) -> str:
    """Return the key of a deleted app that can be restored."""
    return TRASH_PREFIX + app_id


def route_move(app_id: str) -> str:
    """Return the key that exists until the routes of a deleted or restored app have been moved."""
    return ROUTE_MOVES_PREFIX + app_id


def parked(app_id: str, key: str) -> str:
    """Return where a deleted app's route or certificate with this key is kept."""
    return PARKED_PREFIX + app_id + key


def tombstone(app_id: str) -> str:
    """Return the key of a purged app's tombstone, which is kept until the app has been cleaned up."""
    return TOMBSTONES_PREFIX + app_id


def restore_journal(app_id: str) -> str:
    """Return the key of the journal of an app's unfinished restore."""
    return RESTORE_JOURNALS_PREFIX + app_id


def volumes(app_id: str) -> str:
    return f"{VOLUMES_PREFIX}{app_id}."


def volume(app_id: str, name: str) -> str:
    return volumes(app_id) + name


def log_drains(app_id: str) -> str:
    """Return the key of an app's log drains, or of the cluster-wide ones if `app_id` is empty."""
    return LOG_DRAINS_PREFIX + (f"apps/{app_id}" if app_id else "cluster")


def webhook(app_id: str) -> str:
    return WEBHOOKS_PREFIX + app_id


def webhook_queue(app_id: str) -> str:
    return WEBHOOK_QUEUES_PREFIX + app_id


def webhook_outputs(app_id: str) -> str:
    return f"{WEBHOOK_OUTPUTS_PREFIX}{app_id}/"


def webhook_output(app_id: str, number: int) -> str:
    return f"{webhook_outputs(app_id)}{number}"


def tokens(user_id: str) -> str:
    return f"{TOKENS_PREFIX}{user_id}/"


def ssh_key(fingerprint: str) -> str:
    return SSH_KEYS_PREFIX + fingerprint.replace(":", "")
