"""Create users and sessions in a controller that runs in the test's process."""

from __future__ import annotations

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant, User
from controller.state.store import new_id


async def sign_in(controller: ControllerDaemon, name: str, *grants: RoleGrant) -> str:
    """Add a user, and return the secret of a new session."""
    user = User(id=new_id(), name=name, grants=grants)
    await controller.backend.directory.add_user(user)
    return (await controller.backend.directory.create_token(user.id, "session"))[1]
