# Run `make help` for the list of targets.
SHELL := /bin/bash
PROVISION := packaging/provision.sh
VENV := .venv
PYTEST := $(VENV)/bin/python -m pytest
TIER := $(VENV)/bin/python -m tests.tiers

.PHONY: help images up down purge release deps check test test-cluster test-production test-all test-vm test-vagrant lab database-failover-test hostile-deployer-test wake-test soak-test partition-test fuzz properties simulation growth scale crash-recovery-test crash-test corruption-test hostile-clients bench failover apps scaffolds

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-22s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

up: ## Install hostd and start a one-node cluster (root, idempotent)
	@$(PROVISION) up

down: ## Stop all jobs and remove their kernel state, but keep the data
	@$(PROVISION) down

purge: ## Run make down, then delete the data, images and installed code
	@$(PROVISION) purge

release: ## Build a signed release file in dist/ (root; KEY=ssh-private-key AUDIT=warn IMAGE_CACHE=/var/cache/hostd/images)
	@$(PROVISION) packages compiler
	@$(PROVISION) venv build/release-venv
	@PYTHONPATH=packaging build/release-venv/bin/python -m release_builder $(if $(KEY),--key $(KEY)) $(if $(AUDIT),--audit $(AUDIT)) $(if $(IMAGE_CACHE),--image-cache $(IMAGE_CACHE))

deps: ## Install the test dependencies
	@$(PROVISION) packages test
	@$(PROVISION) venv $(VENV) test,legacy
	@$(VENV)/bin/python -m tests.support.npm

check: deps ## Check lint, types, imports and documents
	@$(PYTEST) -q tests/test_static_checks.py tests/test_style.py tests/test_documents.py

APPLIANCE_IMAGES := mariadb postgres postgres-extensions restic valkey
test: APPLIANCE_IMAGES :=
test-production: APPLIANCE_IMAGES := postgres restic valkey
images: deps # fills the shared image cache, so that no test waits for mmdebstrap
ifeq ($(shell id -u),0)
	@HOSTD_CONFIG=/dev/null HOSTD_STATE_DIR=$(CURDIR)/$(VENV)/state $(VENV)/bin/hostd image build
	@$(if $(APPLIANCE_IMAGES),HOSTD_CONFIG=/dev/null HOSTD_STATE_DIR=$(CURDIR)/$(VENV)/state $(VENV)/bin/hostd image build $(APPLIANCE_IMAGES))
endif

# The three tiers are defined in tests/tiers.py. ARGS holds further options for pytest.
test: images ## Install the test dependencies, and run the logic tests and (as root) the README's commands
	@$(TIER) test $(ARGS)

test-cluster: images ## Test isolation, and the operations that can lose data or take a cluster down (root)
	@$(TIER) test-cluster $(ARGS)

test-production: images ## Run a real app on three nodes through random operations and faults (root; SEED=1 STEPS=30, or REPLAY="push fork")
	@$(VENV)/bin/python -m tests.production --seed $(or $(SEED),1) --steps $(or $(STEPS),30) $(if $(REPLAY),--replay $(REPLAY)) $(if $(RELEASES),--releases $(RELEASES)) $(ARGS)

test-all: images ## Run all other tests, and resume after an interruption (root, hours; PART=NAME)
	@$(TIER) test-all $(addprefix --part=,$(PART)) $(ARGS)

apps: images ## Deploy about thirty sample apps and check that each serves (root, an hour; APP="flask next" or BROKEN=50)
	@$(VENV)/bin/python -m tests.e2e.apps $(APP) --broken $(or $(BROKEN),0)

scaffolds: images ## Push twenty projects of the newest scaffolders, and use them in a browser (root, micromamba; APP="astro django")
	@$(VENV)/bin/python -m tests.scaffolds $(APP) $(ARGS)

lab: images ## Start a multi-node cluster in namespaces, for fault injection (root; N=3)
	@$(VENV)/bin/python -m vagrant.lab up $(or $(N),3)

database-failover-test: images ## Fail PostgreSQL over under constant writes, and check every commit (root, hours; ROUNDS=200 SEED=1 FAULTS="kill power")
	@$(VENV)/bin/python -m tests.lab.database_failover --rounds $(or $(ROUNDS),200) --seed $(or $(SEED),1) $(if $(FAULTS),--faults $(FAULTS))

hostile-deployer-test: images ## Send extreme requests as one team, and check another's pushes and alerts (root; DURATION_S=1800 SEED=1)
	@DURATION_S=$(or $(DURATION_S),1800) SEED=$(or $(SEED),1) $(PYTEST) -m slow -s tests/lab/test_hostile_deployer.py

wake-test: images ## Wake sleeping apps during reloads and deployments, and check every request (root, 10 minutes; WAKES=1000 SEED=1)
	@WAKES=$(or $(WAKES),1000) SEED=$(or $(SEED),1) $(PYTEST) -m slow -rP tests/lab/test_sleep.py

soak-test: images ## Check that no daemon grows under continuous pushes, deletes, wakes and backups (root; MINUTES=120)
	@$(VENV)/bin/python -m tests.lab.soak --minutes $(or $(MINUTES),120)

partition-test: images ## Test every network partition of three nodes (root, 10 minutes)
	@PARTITIONS=all $(PYTEST) -m slow -rP tests/lab/test_partitions.py

test-vm: images ## Run the kernel tests in a VM with cgroup v2, systemd and a power cut (root, three hours; PART=isolation, kernel, jobs, systemd or small-server; ARCH=arm64)
	@$(PROVISION) packages vm
	@$(VENV)/bin/python -m tests.vm $(if $(PART),--part $(PART)) $(if $(ARCH),--arch $(ARCH))

test-vagrant: deps ## Run vagrant up, the README and hostd patch on three emulated machines (root, a release, two hours; STAGE=up, walkthrough, patch or down)
	@$(PROVISION) packages vagrant
	@$(VENV)/bin/python -m tests.vm.lab $(STAGE)

fuzz: deps ## Fuzz the C plan parser, or the parser that TARGET names (root; TARGET=layers SECONDS=600)
	@$(VENV)/bin/python -c 'import atheris' 2>/dev/null || $(VENV)/bin/pip install -q atheris==3.0.0 || true
	@$(VENV)/bin/python -m tests.fuzz $(or $(TARGET),plans) --seconds $(or $(SECONDS),600)

properties: deps ## Compare the store with a simple model on random commands (EXAMPLES=5000 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.store.test_state_model --examples $(or $(EXAMPLES),5000) --seed $(or $(SEED),1)

simulation: deps ## Simulate the controller under random actions and faults (half an hour; COUNT=10000 SEED=1)
	@$(VENV)/bin/python -m tests.controller.simulation.run --count $(or $(COUNT),10000) --seed $(or $(SEED),1) --workers $$(nproc)

growth: deps ## Simulate up to 100 nodes and 10,000 apps, and update docs/scaling.md (five minutes; NODES="3 10" only prints)
	@$(VENV)/bin/python -m tests.controller.simulation.growth_report $(NODES)

scale: deps ## Measure memory, idle CPU and restart time of a store with 100,000 keys (several minutes)
	@$(VENV)/bin/python -m tests.discovery.scale

crash-recovery-test: images ## Kill hostd and the spawner at random moments (root; ROUNDS=1000 SEED=1)
	@$(VENV)/bin/python -m tests.hostd.crash_recovery --rounds $(or $(ROUNDS),1000) --spawner-rounds $(or $(SPAWNER_ROUNDS),200) --combined-rounds $(or $(COMBINED_ROUNDS),50) --seed $(or $(SEED),1)

failover: deps ## Measure how long writes are unavailable after the store's leader is killed (RUNS=50)
	@$(VENV)/bin/python -m tests.discovery.failover --runs $(or $(RUNS),50)

crash-test: deps ## Check linearizability under kills, power cuts and packet loss (root, 45 minutes; ROUNDS=500 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.crash --rounds $(or $(ROUNDS),500) --seed $(or $(SEED),1)

corruption-test: deps ## Start a store member on corrupt files and failing disks (45 minutes; FLIPS=1000 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.crash.corruption --flips $(or $(FLIPS),1000) --seed $(or $(SEED),1)

hostile-clients: deps ## Measure a store member's latency and memory under attack (root; SECONDS=120 KINDS=noise)
	@$(VENV)/bin/python -m tests.discovery.crash.hostile_clients --seconds $(or $(SECONDS),120) --idle 2000 $(if $(KINDS),--kinds $(KINDS))

bench: deps ## Run the benchmarks and write bench/results.json (root)
	@bench/run
