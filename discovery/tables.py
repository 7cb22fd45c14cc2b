"""The store tables of the discovery service."""

from __future__ import annotations

from discovery.kit.table import OMIT, Owner, Table, TableCatalog, check_name
from discovery.types import Instance, Service

CATALOG = TableCatalog()

SERVICES = CATALOG.add(Table("/discoverd/services/", Service, owner=Owner.CLUSTER, backup=OMIT))
INSTANCES = CATALOG.add(Table("/discoverd/instances/", Instance, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""By `SERVICE/ID`, under the lease of the process that registered the instance."""
SERVICE_META = CATALOG.add(Table("/discoverd/meta/", dict[str, str], owner=Owner.CLUSTER, backup=OMIT))
SERVICE_LEADERS = CATALOG.add(
    Table("/discoverd/leaders/", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name)
)
"""The leader's instance ID, for each service whose leader type is `manual`."""
CLIENT_URLS = CATALOG.add(
    Table("/discoverd/members/", str, owner=Owner.NODE, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
GRANTS = CATALOG.add(
    Table("/discoverd/grants/", str, owner=Owner.NODE, backup=OMIT, is_json=False, check=check_name, is_derived=True)
)
"""By `NODE/JOB_ID`, the serial number of the job's store certificate, in hex."""
