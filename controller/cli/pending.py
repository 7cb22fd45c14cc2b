"""Tell the user when a listed setting is stored but not yet in effect."""

from __future__ import annotations

from contextlib import suppress

from controller.cli import output
from controller.cli.session import Session
from controller.model.endpoints.apps import LIST_PENDING_SETTINGS
from discovery.wire.errors import ServiceError


def print_pending(session: Session, *kinds: str) -> None:
    """Print a notice for each pending setting of these kinds, or of all kinds."""
    with suppress(ServiceError):  # The list itself has succeeded. An older controller lacks the endpoint.
        for setting in session.client.send(LIST_PENDING_SETTINGS(session.app)):
            if not kinds or setting.kind in kinds:
                output.print_notice(f"Not yet in effect: {setting.message} To apply it, run `{setting.command}`")
