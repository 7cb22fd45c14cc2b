"""Check that the store and its reference model produce the same results and events for any command sequence.

The test takes a few seconds. For a longer run, use
`python -m tests.discovery.store.test_state_model --examples 5000 --seed 1`.
"""

from __future__ import annotations

import argparse
import unittest
from contextlib import ExitStack

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from discovery.store import codec
from discovery.store.operations import (
    Compact,
    DeleteRequest,
    KeyEvent,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    PutRequest,
    RangeRequest,
    RequestRefused,
    TxnRequest,
)
from discovery.store.state import KeyValueState
from discovery.store.watches import Watch, WatchRegistry
from tests.discovery.store.model import ModelRefused, ReferenceStore, is_in_range
from tests.discovery.store.support import (
    DELETES,
    KEYS,
    PUTS,
    RANGE_ENDS,
    RANGES,
    TRANSACTIONS,
    with_relative_revisions,
)


class WatchConsumer:
    """A watch consumer that reads at arbitrary times and must not miss an event."""

    def __init__(self, watch: Watch, key: bytes, range_end: bytes, start_revision: int) -> None:
        self.watch, self.key, self.range_end, self.next_revision = watch, key, range_end, start_revision


class StoreStateMachine(RuleBasedStateMachine):
    """Applies each command to the store and to the model, and compares their results and states."""

    @initialize()
    def create_store(self) -> None:
        self.model = ReferenceStore()
        self.state = KeyValueState()
        self.watches = WatchRegistry(self.state)
        self.exit_stack = ExitStack()
        self.watchers: list[WatchConsumer] = []

    def apply(self, operation: Operation) -> None:
        snapshot_before = self.state.snapshot()
        try:
            outcome = self.state.apply(operation)
        except RequestRefused:
            assert self.state.snapshot() == snapshot_before, "a refused command changed the state"
            with pytest.raises(ModelRefused):
                self.model.apply(operation)
            return
        previous_event_count = len(self.model.events) if not isinstance(operation, Compact) else 0
        assert outcome.result == self.model.apply(operation)
        assert outcome.revision == self.model.revision
        if not isinstance(operation, Compact):
            assert outcome.events == [KeyEvent(*event) for event in self.model.events[previous_event_count:]]
        if outcome.events:
            self.watches.on_applied(outcome.events)

    @rule(put=PUTS)
    def put(self, put: PutRequest) -> None:
        self.apply(put)

    @rule(delete=DELETES)
    def delete(self, delete: DeleteRequest) -> None:
        self.apply(delete)

    @rule(txn=TRANSACTIONS)
    def transact(self, txn: TxnRequest) -> None:
        self.apply(with_relative_revisions(txn, self.state.revision))

    @rule(id=st.integers(-1, 3), ttl_s=st.sampled_from([-1, 0, 1, 60, 9_000_000_000, 9_000_000_001]))
    def grant(self, id: int, ttl_s: int) -> None:
        self.apply(LeaseGrant(id=id, ttl_s=ttl_s))

    @rule(id=st.integers(0, 3))
    def revoke(self, id: int) -> None:
        self.apply(LeaseRevoke(id=id))

    @rule(revisions_back=st.integers(-1, 20))
    def compact(self, revisions_back: int) -> None:
        self.apply(Compact(revision=self.state.revision - revisions_back))

    @rule(request=RANGES)
    def read(self, request: RangeRequest) -> None:
        self.compare_read(with_relative_revisions(request, self.state.revision))

    def compare_read(self, request: RangeRequest) -> None:
        try:
            result = self.state.read(request)
        except RequestRefused:
            with pytest.raises(ModelRefused):
                self.model.read(request)
            return
        assert result == self.model.read(request)

    @rule(revisions_back=st.integers(0, 10))
    def read_past_revision(self, revisions_back: int) -> None:
        self.compare_read(
            RangeRequest(key=b"\0", range_end=b"\0", revision=max(1, self.state.revision - revisions_back))
        )

    @rule(key=KEYS, range_end=RANGE_ENDS, revisions_back=st.integers(-2, 8))
    def watch(self, key: bytes, range_end: bytes, revisions_back: int) -> None:
        start_revision = max(1, self.state.revision + 1 - revisions_back)
        watch = self.exit_stack.enter_context(self.watches.open(key, range_end, start_revision))
        self.watchers.append(WatchConsumer(watch, key, range_end, start_revision))

    @precondition(lambda self: self.watchers)
    @rule(choice=st.integers(0, 100))
    def read_watch(self, choice: int) -> None:
        watcher = self.watchers[choice % len(self.watchers)]
        expected = [
            KeyEvent(*event)
            for event in self.model.events
            if event[0].mod_revision >= watcher.next_revision
            and is_in_range(event[0].key, watcher.key, watcher.range_end)
        ]
        try:
            batch = watcher.watch.next_batch()
        except RequestRefused:
            assert watcher.next_revision < self.model.compacted_revision
            self.watchers.remove(watcher)
            return
        assert batch == expected
        watcher.next_revision = max(watcher.next_revision, self.state.revision + 1)

    @rule()
    def restart(self) -> None:
        """Restore the state from a snapshot, and resume each watch where it stopped."""
        self.exit_stack.close()
        chunks = list(codec.encode_state(self.state.snapshot()))
        self.state = KeyValueState.from_snapshot(codec.decode_state(chunks))
        self.watches, self.exit_stack = WatchRegistry(self.state), ExitStack()
        for watcher in self.watchers:
            watch_context = self.watches.open(watcher.key, watcher.range_end, watcher.next_revision)
            watcher.watch = self.exit_stack.enter_context(watch_context)

    @invariant()
    def state_matches_model(self) -> None:
        if not hasattr(self, "model"):
            return
        assert (self.state.revision, self.state.compacted_revision) == (
            self.model.revision,
            self.model.compacted_revision,
        )
        all_records = self.state.read(RangeRequest(key=b"\0", range_end=b"\0")).records
        assert all_records == [self.model.keys[key] for key in sorted(self.model.keys)]
        assert {lease.id: lease.ttl_s for lease in self.state.leases()} == self.model.leases
        for id in self.model.leases:
            assert self.state.lease_keys(id) == sorted(k for k, r in self.model.keys.items() if r.lease == id)
        assert self.state.history_event_count == len(self.model.events)
        first_revision = max(self.state.compacted_revision, 1)
        assert self.state.events_from(first_revision) == [KeyEvent(*event) for event in self.model.events]

    def teardown(self) -> None:
        if hasattr(self, "exit_stack"):
            self.exit_stack.close()


def make_test_case(example_count: int, step_count: int) -> type[unittest.TestCase]:
    case: type[unittest.TestCase] = StoreStateMachine.TestCase
    case.settings = settings(  # type: ignore[attr-defined]
        max_examples=example_count,
        stateful_step_count=step_count,
        deadline=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
        print_blob=False,
    )
    return case


TestStore = make_test_case(60, 40)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.discovery.store.test_state_model", description=__doc__)
    parser.add_argument("--examples", type=int, default=5000)
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    case = make_test_case(options.examples, options.steps)
    case.settings = settings(case.settings, derandomize=False, database=None)  # type: ignore[attr-defined]
    seed(options.seed)(case.runTest)  # type: ignore[attr-defined]
    result = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    print(f"{options.examples} sequences of up to {options.steps} commands, seed {options.seed}")
    raise SystemExit(0 if result.wasSuccessful() else 1)


if __name__ == "__main__":
    main()
