"""How the requests of each forge are interpreted and queued."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from urllib.parse import urlencode

import msgspec
import pytest

from controller.model.builds import GitBranch, check_git_branch
from controller.model.ci import DeliveryQueue
from controller.state.webhooks import forges, queue
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from tests.support.forge import FORGES, ForgeRequest, pull_event, push_event

GIT = GitBranch(url="https://git.example.test/Team/shop.git")


def received(*requests: ForgeRequest, state: DeliveryQueue | None = None) -> DeliveryQueue:
    state = state or DeliveryQueue()
    for request in requests:
        state = queue.enqueue(state, *forges.interpret(request.headers(""), request.body, GIT))
    return state


def pending(*requests: ForgeRequest, state: DeliveryQueue | None = None) -> list[str]:
    return [f"{item.action} {item.branch}" for item in received(*requests, state=state).deliveries if item.is_pending]


@pytest.mark.parametrize("forge", FORGES)
def test_pushes_and_pull_requests_are_queued(forge: str) -> None:
    assert pending(push_event(forge)) == ["deploy main"]
    for action in ("opened", "reopened", "synchronize"):
        assert pending(pull_event(forge, action)) == ["review fix"]
    assert pending(pull_event(forge, "closed")) == ["close fix"]


@pytest.mark.parametrize("forge", FORGES)
def test_other_events_are_ignored(forge: str) -> None:
    push = push_event(forge)
    assert not pending(
        push_event(forge, ref="refs/heads/fix"),
        push_event(forge, ref="refs/tags/main"),
        push_event(forge, commit="0" * 40),
        replace(push, event="ping"),
        replace(push, body=push.body.replace(b"team/shop", b"team/other")),
        pull_event(forge, "labeled"),
        *(pull_event(forge, "opened", branch=name) for name in ("main", "refs/pull/7/head", "-x", "a:b", "*", "a\n")),
        *(pull_event(forge, action, is_fork=True) for action in ("opened", "synchronize", "closed")),
    )


def test_form_encoded_payload_is_accepted() -> None:
    assert pending(replace(push_event(), body=urlencode({"payload": push_event().body}).encode())) == ["deploy main"]


@pytest.mark.parametrize("body", [b"", b"[]", b"payload=", b"payload=\xff", b'{"ref": 1}', push_event().body])
def test_malformed_payload_is_refused(body: bytes) -> None:
    with pytest.raises(Invalid, match="malformed pull_request payload"):
        pending(ForgeRequest("github", "pull_request", body))


@pytest.mark.parametrize("padding", [b"+" * 2**20, b"&a=b" * 8], ids=["bytes", "fields"])
def test_oversized_form_is_refused(padding: bytes) -> None:
    with pytest.raises(Invalid, match="malformed push payload"):
        pending(replace(push_event(), body=urlencode({"payload": push_event().body}).encode() + padding))


@pytest.mark.parametrize("forge", FORGES)
def test_latest_event_of_a_pull_request_wins_in_any_order(forge: str) -> None:
    events = [pull_event(forge, "opened", 1), pull_event(forge, "synchronize", 2), pull_event(forge, "closed", 2)]
    for order in permutations(events):
        assert pending(*order, *order) == ["close fix"]
    for order in permutations([*events, pull_event(forge, "reopened", 3)]):
        assert pending(*order, *order) == ["review fix"]


def test_closing_finds_a_deleted_branch_and_spares_a_shared_one() -> None:
    opened, closed = pull_event("forgejo", "opened"), pull_event("forgejo", "closed", branch="refs/pull/7/head")
    assert pending(opened, closed) == ["close fix"]
    assert pending(opened, pull_event("forgejo", "opened", number=8), closed) == ["review fix"]


def test_history_is_bounded_and_keeps_pending_deliveries() -> None:
    state = queue.start_next(received(push_event()), is_review=False)
    closed = [pull_event("github", "closed", 1, number=number) for number in range(queue.PULL_REQUESTS_MAX + 10)]
    state = received(*[push_event(), push_event(ref="other")] * 50, *closed, state=state)
    assert pending(pull_event("github", "opened", number=999), state=state) == ["deploy main"] * 2 + ["close fix"]
    assert len(state.deliveries) == 3 + queue.FINISHED_MAX + queue.IGNORED_MAX
    assert len(state.pull_requests) == queue.PULL_REQUESTS_MAX


@pytest.mark.parametrize(
    "url",
    ["ext::sh", "file:///etc", "git@example.test:a/b", "https://u:secret@example.test/a", "http://example.test/a"],
)
def test_unsafe_repository_is_refused_without_repeating_credentials(url: str) -> None:
    with pytest.raises(Invalid) as error:
        check_git_branch(GitBranch(url=url, token="secret"))
    assert "secret" not in error.value.message


def test_review_apps_neither_delay_nor_displace_a_delivery_of_their_parent() -> None:
    state = received(*(pull_event("github", "opened", branch=f"b{n}", number=n) for n in range(queue.PENDING_MAX)))
    with pytest.raises(Unavailable):
        received(pull_event("github", "opened", number=999), state=state)
    state = received(push_event(), state=queue.start_next(state, is_review=True))
    state = queue.start_next(queue.start_next(state, is_review=False), is_review=True)
    running = [(item.branch, item.attempt_count) for item in state.deliveries if item.state == "running"]
    assert running == [("b0", 2), ("main", 1)]


def test_close_is_not_prevented_by_closed_or_unrelated_pull_requests() -> None:
    others = pull_event("github", "closed", number=8), pull_event("github", "opened", branch="b", number=9)
    assert pending(*others, pull_event("github", "opened"), pull_event("github", "closed")) == ["review b", "close fix"]


def test_plain_http_is_allowed_without_a_token_or_to_a_private_address() -> None:
    private = GitBranch(url="http://10.0.0.1/a", token="t", branch="b" * 240)
    check_git_branch(private)
    check_git_branch(GitBranch(url="http://1.1.1.1/a"))
    for fields in ({"url": "http://1.1.1.1/a"}, {"branch": ""}, {"branch": "b" * 241}, {"token": "a b"}):
        with pytest.raises(Invalid):
            check_git_branch(msgspec.structs.replace(private, **fields))


@pytest.mark.parametrize("forge", FORGES)
def test_wrong_secret_is_named_as_the_reason_for_a_refusal(forge: str) -> None:
    push = push_event(forge)
    with pytest.raises(Unauthorized, match="signature or token is wrong"):
        forges.authenticate(push.headers("wrong"), push.body, "secret")
