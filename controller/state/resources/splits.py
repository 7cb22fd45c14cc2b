"""Find the apps that stay on a shared database after one of them has switched to another, such as a restored copy."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from controller import tables
from controller.model.apps import App
from controller.model.resources import Inventory, Resource
from controller.state.resources import records
from discovery.client import Store
from discovery.wire.errors import Remedy


def spare_resources(inventory: Inventory, app_id: str, provider: str) -> list[Resource]:
    """Return the resources of one provider that an app has, but does not use. One that was displaced is among them."""
    used = records.used_by(inventory, app_id)
    attached = (item for item in inventory.resources.values() if app_id in item.attachments)
    return [item for item in attached if item.provider == provider and item not in used]


async def switch_remedies(
    store: Store,
    inventory: Inventory,
    old_resources: Iterable[Resource],
    new_name: str,
    is_visible: Callable[[App], bool] = lambda _: True,
) -> list[Remedy]:
    """Return a command for each app that still uses one of `old_resources`, which switches it to `new_name`."""
    remedies = []
    for old in old_resources:
        for app_id, variable in old.attachments.items():
            app = await tables.APPS.get(store, app_id)
            if app is None or old.name == new_name or old not in records.used_by(inventory, app_id):
                continue
            if is_visible(app):
                subject = app.name
                command = f"flynn -a {app.name} resource attach {new_name} --as {variable.removesuffix('_URL')} --force"
            else:
                subject = "an app to which you have no access"
                command = f"flynn -a APP resource attach {new_name} --as VARIABLE --force"
            remedies.append(Remedy(purpose=f"switch {subject}, which still uses {old.name}", command=command))
    return list(dict.fromkeys(remedies))
