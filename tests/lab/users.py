"""A signed-in user of a lab cluster, who can approve `flynn login`."""

from __future__ import annotations

import tomllib

from controller.client.blocking import SyncControllerClient
from controller.model.endpoints.credentials import CREATE_SETUP_LINK
from controller.model.endpoints.signin import OPEN_SETUP_LINK, SET_UP_ACCOUNT
from controller.model.signin import AccountSetup, LinkToken, NewFactor
from discovery.wire.http.sync_client import SyncHttpClient
from tests.support.signin import totp_code
from vagrant.lab.machine import Machine


def browser_session(node: Machine) -> SyncControllerClient[SyncHttpClient]:
    """Invite alice to a team, and set up her account with the requests that the dashboard sends."""
    node.run("flynn", "team", "create", "shop")
    node.run("flynn", "user", "add", "alice", "--role", "admin", "--team", "shop", "--secrets")
    (profile,) = tomllib.loads(node.run("cat", ".flynnrc"))["cluster"]
    http = SyncHttpClient(profile["url"], key=profile["key"], pin=profile["pin"], connect_to=node.address)
    api = SyncControllerClient(http)
    link = api.send(CREATE_SETUP_LINK("alice")).url.partition("#")[2]
    offer = api.send(OPEN_SETUP_LINK(body=LinkToken(link=link)))
    factor = NewFactor(ticket=offer.ticket, code=totp_code(offer.totp_secret))
    setup = AccountSetup(link=link, password="violet-anchor-gravel-91", factor=factor)
    http.key = api.send(SET_UP_ACCOUNT(body=setup)).token
    return api
