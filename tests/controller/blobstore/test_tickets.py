"""The scope and lifetime of tickets."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.blobstore.errors import BlobTooLarge, TicketRefused
from controller.blobstore.tickets import TicketRegistry
from controller.blobstore.types import NewTicket

TICKET = NewTicket(token="t" * 32, method="PUT", ttl_s=60)


def test_ticket_for_parts_permits_each_once_within_a_total_size() -> None:
    tickets, spec = TicketRegistry(), replace(TICKET, part_count=2, max_bytes=10, ttl_s=3600)
    tickets.add("slug", spec)
    tickets.redeem(spec.token, "PUT", "slug--0").count_upload(6)
    tickets.add("slug", spec)
    for method, name in (("PUT", "slug--0"), ("PUT", "slug--2"), ("PUT", "slug"), ("GET", "slug--1")):
        with pytest.raises(TicketRefused):
            tickets.redeem(spec.token, method, name)
    ticket = tickets.redeem(spec.token, "PUT", "slug--1")
    ticket.count_upload(4)
    with pytest.raises(BlobTooLarge):
        ticket.count_upload(1)


async def test_read_ticket_opens_no_temporary_blob_and_outlives_other_builds() -> None:
    tickets = TicketRegistry()
    tickets.add("slug", replace(TICKET, method="GET", digests=frozenset("a")))
    with pytest.raises(TicketRefused):
        tickets.redeem(TICKET.token, "GET", "slug")
    tickets.revoke("other")
    await asyncio.sleep(59)
    tickets.authorize_read(TICKET.token, "a")
    await asyncio.sleep(2)
    with pytest.raises(TicketRefused):
        tickets.authorize_read(TICKET.token, "a")
