# Long tests and measurements of single parts. `make campaigns` lists them.

.PHONY: long-tests apps test-vm test-vagrant build-cache-test database-failover-test partition-test wake-test hostile-deployer-test soak-test crash-recovery-test crash-test corruption-test hostile-clients properties failover scale simulation growth fuzz bench

##@ The rest of the test suite

long-tests: images vm-deps ## Run the tests that are marked `campaign`, such as soaks and disasters (root, many hours; ARGS='-k NAME')
	@$(TIER) long-tests $(TIER_OPTIONS)

##@ Apps and other machines

apps: images ## Deploy about thirty sample apps and check that each serves (root, an hour; APP="flask next" or BROKEN=50)
	@$(VENV)/bin/python -m tests.e2e.apps $(APP) --broken $(or $(BROKEN),0)

test-vm: images vm-deps ## Run the kernel tests in a VM with cgroup v2, systemd and a power cut (root, three hours; PART=boot, isolation, kernel, jobs, systemd, install or small-server; ARCH=arm64)
	@$(VENV)/bin/python -m tests.vm $(if $(PART),--part $(PART)) $(if $(ARCH),--arch $(ARCH))

test-vagrant: deps ## Run vagrant up, the README and hostd patch on three emulated machines (root, a release, two hours; STAGE=up, walkthrough, patch or down)
	@$(PROVISION) packages vagrant
	@$(VENV)/bin/python -m tests.vm.lab $(STAGE)

build-cache-test: deps ## Compare cached and uncached Dockerfile builds after random edits (root, 25 minutes; EDITS=500 SEED=1)
	@EDITS=$(or $(EDITS),500) SEED=$(or $(SEED),1) $(PYTEST) -m slow -s tests/dockerfiles/test_random_edits.py

##@ Clusters under faults

database-failover-test: images ## Fail PostgreSQL over under constant writes, and check every commit (root, hours; ROUNDS=200 SEED=1 FAULTS="kill power")
	@$(VENV)/bin/python -m tests.lab.database_failover --rounds $(or $(ROUNDS),200) --seed $(or $(SEED),1) $(if $(FAULTS),--faults $(FAULTS))

partition-test: images ## Test every network partition of three nodes (root, 10 minutes)
	@PARTITIONS=all $(PYTEST) -m slow -rP tests/lab/test_partitions.py

wake-test: images ## Wake sleeping apps during reloads and deployments, and check every request (root, 10 minutes; WAKES=1000 SEED=1)
	@WAKES=$(or $(WAKES),1000) SEED=$(or $(SEED),1) $(PYTEST) -m slow -rP tests/lab/test_sleep.py

hostile-deployer-test: images ## Send extreme requests as one team, and check another's pushes and alerts (root; DURATION_S=1800 SEED=1)
	@DURATION_S=$(or $(DURATION_S),1800) SEED=$(or $(SEED),1) $(PYTEST) -m slow -s tests/lab/test_hostile_deployer.py

soak-test: images ## Check that no daemon grows under continuous pushes, deletes, wakes and backups (root; MINUTES=120)
	@$(VENV)/bin/python -m tests.lab.soak --minutes $(or $(MINUTES),120)

crash-recovery-test: images ## Kill hostd and the spawner at random moments (root; ROUNDS=1000 SEED=1)
	@$(VENV)/bin/python -m tests.hostd.crash_recovery --rounds $(or $(ROUNDS),1000) --spawner-rounds $(or $(SPAWNER_ROUNDS),200) --combined-rounds $(or $(COMBINED_ROUNDS),50) --seed $(or $(SEED),1)

##@ The store

crash-test: deps ## Check linearizability under kills, power cuts and packet loss (root, 45 minutes; ROUNDS=500 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.crash --rounds $(or $(ROUNDS),500) --seed $(or $(SEED),1)

corruption-test: deps ## Start a store member on corrupt files and failing disks (45 minutes; FLIPS=1000 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.crash.corruption --flips $(or $(FLIPS),1000) --seed $(or $(SEED),1)

hostile-clients: deps ## Measure a store member's latency and memory under attack (root; SECONDS=120 KINDS=noise)
	@$(VENV)/bin/python -m tests.discovery.crash.hostile_clients --seconds $(or $(SECONDS),120) --idle 2000 $(if $(KINDS),--kinds $(KINDS))

properties: deps ## Compare the store with a simple model on random commands (EXAMPLES=5000 SEED=1)
	@$(VENV)/bin/python -m tests.discovery.store.test_state_model --examples $(or $(EXAMPLES),5000) --seed $(or $(SEED),1)

failover: deps ## Measure how long writes are unavailable after the store's leader is killed (RUNS=50)
	@$(VENV)/bin/python -m tests.discovery.failover --runs $(or $(RUNS),50)

scale: deps ## Measure memory, idle CPU and restart time of a store with 100,000 keys (several minutes)
	@$(VENV)/bin/python -m tests.discovery.scale

##@ Logic and speed

simulation: deps ## Simulate the controller under random actions and faults (half an hour; COUNT=10000 SEED=1)
	@$(VENV)/bin/python -m tests.controller.simulation.run --count $(or $(COUNT),10000) --seed $(or $(SEED),1) --workers $$(nproc)

growth: deps ## Simulate up to 100 nodes and 10,000 apps, and update docs/scaling.md (five minutes; NODES="3 10" only prints)
	@$(VENV)/bin/python -m tests.controller.simulation.growth_report $(NODES)

fuzz: deps ## Fuzz the C plan parser, or the parser that TARGET names (root; TARGET=layers SECONDS=600)
	@$(VENV)/bin/python -c 'import atheris' 2>/dev/null || $(VENV)/bin/pip install -q atheris==3.0.0 || true
	@$(VENV)/bin/python -m tests.fuzz $(or $(TARGET),plans) --seconds $(or $(SECONDS),600)

bench: deps ## Run the benchmarks and write bench/results.json (root)
	@bench/run
