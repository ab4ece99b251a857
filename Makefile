# The two main commands are `make dev` and `make test`. `make help` lists the others.

TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
RELEASE := $(TARGET_DIR)/release

# Runs a command and prints how long it took.
timed = @echo '$(1)'; start=$$(date +%s); $(1) && echo "$$(($$(date +%s) - start)) s: $(1)"

.DEFAULT_GOAL := help
.PHONY: help dev test unit check tools former setup fix conformance fuzz simulate chaos chaos-kubernetes bench docs image release pictures manifests deploy-check clean
# Only one cargo at a time: they share a target directory, and tests start real clusters.
.NOTPARALLEL:

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 18

dev: ## Build Flotilla and run three nodes on this machine (ARGS='--nodes 5 --port 6000')
# With the features and the profile of the tests, so `make test` does not compile the dependencies again.
	cargo build --workspace --bin flotilla --no-default-features --locked
	@exec $(TARGET_DIR)/debug/flotilla dev $(ARGS)

# Tests often wait for an election or a timeout, so one more thread than processors keeps them busy.
test: export RUST_TEST_THREADS ?= $(shell expr $$(nproc) + 1)
# The backtrace of an error shows little but the async runtime, and pushes the message out of a shortened log.
test: export RUST_LIB_BACKTRACE = 0
test: check tools ## Run all checks and tests, as CI does. Never edits files
# This also builds the program that the tests start.
	$(call timed,cargo test --workspace --no-default-features --locked)

unit: ## Run the tests that start no process
	$(call timed,cargo test --workspace --lib --no-default-features --locked)

check: ## Check formatting, licences, lints, the manual and the documentation of the code (the fast part of `make test`)
	.ci/linters
	cargo fmt --all --check
	.ci/lint-scripts
	docs/site/build --optional
	PATH="$(abspath $(TARGET_DIR))/tools:$$PATH" cargo deny --locked check licenses bans sources
	$(call timed,cargo clippy --workspace --all-targets --no-default-features --locked -- -D warnings)
	$(call timed,RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --document-private-items --no-default-features --locked)

tools: ## Install missing programs that the tests need (NO_INSTALL=1: only report them)
	$(call timed,.ci/tools)

former: ## Build release 0.12.1 for the tests of upgrades, which `make chaos` runs
	tests/tools/build-release 0.12.1 former

setup: tools

fix: ## Format the code and apply clippy's fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

conformance: tools ## Run the official conformance tests: on one node, on three, and while the leader is killed
	cargo test --locked --no-default-features --test it conformance -- --include-ignored --nocapture

FUZZ_SECONDS ?= 600
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard fuzz/fuzz_targets/*.rs)))

fuzz: ## Fuzz each parser, or FUZZ_TARGETS, for FUZZ_SECONDS (600). Needs a nightly compiler and cargo-fuzz
	@for target in $(FUZZ_TARGETS); do \
		mkdir -p fuzz/corpus/$$target && cp -n fuzz/seeds/$$target/* fuzz/corpus/$$target/ 2>/dev/null; \
		cargo +nightly fuzz run --target-dir $(TARGET_DIR)/fuzz $$target -- -max_total_time=$(FUZZ_SECONDS) -max_len=4096 -print_final_stats=1 || exit 1; \
	done

simulate: ## Run clusters in simulated time until a seed fails or you stop it (ARGS='--minutes 60')
# Optimized, and with openraft's validation of its own state. All other crates are shared with `make test`.
	cargo build --workspace --bin simulation --no-default-features --locked \
		--config profile.dev.package.flotilla-raft.opt-level=1 --config profile.dev.package.validit.debug-assertions=true
	$(TARGET_DIR)/debug/simulation search $(ARGS)

CHAOS := cargo run --release --locked --package chaos-tests --

chaos: tools former ## Run all fault tests on the release build. Takes about four hours
# Without --workspace, the program has the features of a release.
	cargo build --release --locked --bin flotilla
	tests/tools/build-release 0.11.0 oldest
	tests/tools/build-release 0.12.0 0.12.0
	tests/tools/build-release 0.14.0 0.14.0
	FLOTILLA_BIN=$(abspath $(RELEASE))/flotilla cargo test --workspace --no-default-features --locked --test it -- --ignored --skip conformance::
	FORMER_RELEASE=$(abspath $(TARGET_DIR))/tools/0.14.0/flotilla FLOTILLA_BIN=$(abspath $(RELEASE))/flotilla \
		cargo test --workspace --no-default-features --locked --test it -- --ignored mixed_releases::
	$(CHAOS) run --minutes 60
	$(CHAOS) life --minutes 20 --jobs 3
	$(CHAOS) life --minutes 10 --nodes 3
	$(CHAOS) upgrade
	FORMER_RELEASE=$(abspath $(TARGET_DIR))/tools/oldest/flotilla $(CHAOS) upgrade
	FORMER_RELEASE=$(abspath $(TARGET_DIR))/tools/0.12.0/flotilla $(CHAOS) upgrade
	FORMER_RELEASE=$(abspath $(TARGET_DIR))/tools/0.14.0/flotilla $(CHAOS) upgrade
	$(CHAOS) kill-leader --times 20
	$(CHAOS) handover --times 20
	$(CHAOS) kill-all --times 20
	$(CHAOS) grow
	$(CHAOS) lost-disk
	$(CHAOS) zones
	$(CHAOS) membership
	$(CHAOS) placement
	$(CHAOS) peers
	$(CHAOS) damage
	$(CHAOS) full-disk
	$(CHAOS) crash
	$(CHAOS) million
	$(CHAOS) backup --images 10000
	$(CHAOS) catch-up
	$(CHAOS) big-blob
	$(CHAOS) big-model
	$(CHAOS) no-quorum
	$(CHAOS) clients --count 200
	$(CHAOS) fairness
	$(CHAOS) reports
	$(CHAOS) ci-pushes
	$(CHAOS) upstreams
	$(CHAOS) rollout
	$(CHAOS) rollout --nodes 3 --mib 16
	$(CHAOS) import
	$(CHAOS) limited-import
	$(CHAOS) watch
	$(CHAOS) races
	$(CHAOS) garbage
	$(CHAOS) garbage --kills
	$(CHAOS) admission --reviews 100000 --kills 10
	$(CHAOS) signatures
	$(CHAOS) incident
	$(CHAOS) second-site
	$(CHAOS) reporters
	$(MAKE) chaos-kubernetes
	$(CHAOS) drill --times 5
	$(CHAOS) haproxy
# A program with bugs must not stay where somebody could use it.
	cargo build --release --locked --workspace --features planted-bugs
	mv $(RELEASE)/flotilla $(TARGET_DIR)/flotilla-with-bugs
	$(RELEASE)/simulation planted
	cargo build --release --locked --bin flotilla
	$(CHAOS) planted $(TARGET_DIR)/flotilla-with-bugs

SCENARIOS ?= dead-machine 'dead-machine --machines 5' upgrade 'upgrade --from former' scaling lost-volume drain power-cut \
	api-server clusters pod-logins backups documents uninstall models manual ipv6 random-user
IMAGE = $(TARGET_DIR)/image/flotilla-$(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml).tar

chaos-kubernetes: tools former image ## Run the image in a real Kubernetes cluster; part of `make chaos` (SCENARIOS='drain ipv6')
	cargo build --release --locked --bin flotilla
	tests/tools/build-release 0.13.0 last
	for scenario in $(SCENARIOS); do $(CHAOS) kubernetes $$scenario --image $(IMAGE) || exit 1; done

bench: ## Show where the benchmarks are documented
	@echo 'docs/performance.md has the figures and the command for each.'

docs: ## Build the manual as a web site, and check its links: target/site/
	.ci/linters --conda-only
	docs/site/build

image: ## Build a container image with buildah: target/image/*.tar
	deploy/build-image

release: former ## Build the files of a release for x86-64 and arm64, and start each of them: target/release-files/
	.ci/tools --release
	cargo build --release --package chaos-tests --locked
	deploy/release

pictures: tools ## Take the pictures of the README: two web pages and a terminal session
	cargo build --release --workspace --locked
	docs/images/take

manifests: ## Render deploy/kustomize and deploy/reporter.yaml from the Helm chart
	deploy/manifests

deploy-check: ## Check the Helm chart, its alerts and the manifests that are rendered from it
	deploy/check

clean: ## Remove everything that was built
	cargo clean
