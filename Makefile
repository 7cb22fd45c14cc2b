# Run `make help` for the list of targets.
SHELL := /bin/bash
PROVISION := packaging/provision.sh
VENV := .venv
PYTEST := $(VENV)/bin/python -m pytest
TIER := $(VENV)/bin/python -m tests.tiers
TIER_OPTIONS = $(addprefix --part=,$(PART)) $(if $(SINCE),--since="$$SINCE") $(ARGS)
# FOR_TEST=1 omits the release gate. It counts only on make's command line, because an exported variable is easily forgotten.
ifeq ($(origin FOR_TEST),command line)
FOR_TEST_OPTION := $(if $(filter 1,$(FOR_TEST)),--for-test)
endif
LIST_TARGETS := awk -F ':.*\#\# ' '/^\#\#@ / { print "\n" substr($$0, 5) } /^[a-z-]+:.*\#\# / { printf "  make %-22s %s\n", $$1, $$2 }'

.PHONY: help up down purge check test test-cluster lab test-production test-all scaffolds release campaigns deps vm-deps images

help:
	@echo 'Most targets need root. `make campaigns` lists the long tests of single parts.'
	@$(LIST_TARGETS) Makefile

campaigns:
	@$(LIST_TARGETS) tests/campaigns.mk

##@ Run a node

up: ## Install hostd and start a one-node cluster, or upgrade it
	@$(PROVISION) up

down: ## Stop all jobs, but keep the data
	@$(PROVISION) down

purge: ## Stop all jobs, and delete the data and the installed code
	@$(PROVISION) purge

##@ Change the code

check: deps ## Check lint, types, imports and documents
	@$(PYTEST) -q tests/test_static_checks.py tests/test_style.py tests/test_documents.py

# The tiers are defined in tests/tiers/parts.py. ARGS holds further options for the runner or for pytest.
test: images ## Run the logic tests and the README's commands
	@$(TIER) test $(TIER_OPTIONS)

test-cluster: images vm-deps ## Test isolation, the operations that can lose data, and a start on Debian's kernel
	@$(TIER) test-cluster $(TIER_OPTIONS)

lab: images ## Start a cluster in namespaces, to try it by hand (N=3)
	@$(VENV)/bin/python -m vagrant.lab up $(or $(N),3)

##@ Make a release

test-production: images ## Run the shop on three nodes through random faults (SEED=1 STEPS=30)
	@$(VENV)/bin/python -m tests.production --seed $(or $(SEED),1) --steps $(or $(STEPS),30) $(if $(REPLAY),--replay $(REPLAY)) $(if $(RELEASES),--releases $(RELEASES)) $(ARGS)

test-all: images vm-deps ## Run the release gate, or resume it (one to two hours; PART=NAME, SINCE=REVISION)
	@$(TIER) test-all $(TIER_OPTIONS)

scaffolds: images ## Push projects of the newest scaffolders, and use them in a browser (APP=astro)
	@$(VENV)/bin/python -m tests.scaffolds $(APP) $(ARGS)

release: ## Build a signed release file in dist/, after make test-all (KEY=ssh-private-key; FOR_TEST=1 needs no gate)
	@$(PROVISION) packages compiler
	@$(PROVISION) venv build/release-venv
	@PYTHONPATH=packaging build/release-venv/bin/python -m release_builder $(FOR_TEST_OPTION) $(if $(KEY),--key $(KEY)) $(if $(AUDIT),--audit $(AUDIT)) $(if $(IMAGE_CACHE),--image-cache $(IMAGE_CACHE))

deps:
	@$(PROVISION) packages test
	@$(PROVISION) venv $(VENV) test,legacy
	@$(VENV)/bin/python -m tests.support.npm

vm-deps:
	@$(PROVISION) packages vm

APPLIANCE_IMAGES := mariadb postgres postgres-extensions restic valkey
test: APPLIANCE_IMAGES :=
test-production: APPLIANCE_IMAGES := postgres restic valkey
images: deps # fills the shared image cache, so that no test waits for mmdebstrap
ifeq ($(shell id -u),0)
	@HOSTD_CONFIG=/dev/null HOSTD_STATE_DIR=$(CURDIR)/$(VENV)/state $(VENV)/bin/hostd image build
	@$(if $(APPLIANCE_IMAGES),HOSTD_CONFIG=/dev/null HOSTD_STATE_DIR=$(CURDIR)/$(VENV)/state $(VENV)/bin/hostd image build $(APPLIANCE_IMAGES))
endif

-include tests/campaigns.mk
