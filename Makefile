# The main commands are `make dev`, `make test`, `make ci` and `make gate`. `make help` lists the others.

TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
RELEASE := $(TARGET_DIR)/release

# Runs a command, and notes how long it took under a name.
TIMES := $(TARGET_DIR)/times
timed = @echo "$(2)"; mkdir -p '$(TARGET_DIR)'; start=$$(date +%s); $(2) && printf '%5d s  %s\n' $$(($$(date +%s) - start)) '$(1)' | tee -a '$(TIMES)'

# Tests, lints and `make dev` use the same packages and features, so that nothing is compiled twice.
WORKSPACE := --workspace --no-default-features --locked

.DEFAULT_GOAL := help
.PHONY: help dev test ci gate unit check test-with-tools trial tools setup fix conformance fuzzers fuzz simulation simulate
.PHONY: chaos chaos-kubernetes bench docs image release advisories pictures manifests deploy-check clean
# Only one cargo at a time: they share a target directory, and tests start real clusters.
.NOTPARALLEL:

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 18

dev: ## Build Flotilla and run three nodes on this machine (ARGS='--nodes 5 --port 6000')
	cargo build $(WORKSPACE) --bin flotilla
	@printf '\nTo use the command `flotilla` in another terminal:\n  export PATH="%s:$$PATH"\n\n' "$$(realpath '$(TARGET_DIR)/debug')"
	@exec '$(TARGET_DIR)/debug/flotilla' dev $(ARGS)

# Tests often wait for an election or a timeout, so it takes more threads than processors to keep these busy.
test: export RUST_TEST_THREADS ?= $(shell expr $$(nproc) + 2)
test-with-tools: export RUST_TEST_THREADS ?= $(shell expr $$(nproc) + 1)
# The backtrace of an error shows little but the async runtime, and pushes the message out of a shortened log.
test: export RUST_LIB_BACKTRACE = 0
test: export TEST_TIMES := $(shell realpath -m '$(TARGET_DIR)/test-times$(if $(ONLY),-only)')
test: ## Run the tests that need only Flotilla, or some of them (ONLY=tags::). Installs nothing, needs no root and edits no files
# This also builds the program that the tests start.
	$(call timed,build the tests,cargo test $(WORKSPACE) --no-run)
	@rm -f "$$TEST_TIMES" "$$TEST_TIMES.failures"
# Failures are repeated at the end, where a shortened log still has them.
	$(call timed,tests without tools,cargo test $(WORKSPACE) --no-fail-fast -- $(ONLY)) || { cat "$$TEST_TIMES.failures"; exit 1; }
	@test -s "$$TEST_TIMES" || { echo "No test has run. For an ignored one, use: tests/tools/run-ignored 'REASON' $(ONLY)" >&2; exit 1; }
	@sort -rn -o "$$TEST_TIMES" "$$TEST_TIMES"
	@echo "Tests passed: $$(wc -l <"$$TEST_TIMES"). The slowest, in seconds (all are in $$TEST_TIMES):"
	@head -n 5 "$$TEST_TIMES"
ifndef ONLY
ifdef SIGSTORE_CONFORMANCE
	TEST_TIMES= tests/tools/run-ignored 'needs SIGSTORE_CONFORMANCE'
endif
endif

ci: ## Run the lints, `make test`, and the tests with real clients, a browser and Kubernetes. Installs these, and needs root
	@rm -f '$(TIMES)'
	$(call timed,install the linters,.ci/linters)
# The installation mostly waits for the network, and the lints often leave a processor idle.
	@$(MAKE) tools TOOLS_OPTION=--for-ci & tools=$$!; $(MAKE) check; checked=$$?; wait $$tools && exit $$checked
	@$(MAKE) test test-with-tools
	@echo; cat '$(TIMES)'

gate: ## Run the open steps of the release gate (MINUTES=45, STEPS=core, AFFECTED='backup million')
	cargo build --package gate --locked
	@exec $(TARGET_DIR)/debug/gate run $(if $(MINUTES),--minutes $(MINUTES)) $(if $(STEPS),--only $(STEPS)) $(if $(AFFECTED),--affected $(AFFECTED))

unit: ## Run the tests that start no process
	$(call timed,unit tests,cargo test $(WORKSPACE) --lib)

check: ## Check formatting, licences, lints, the manual and the documentation of the code (part of `make ci`)
	.ci/linters
	$(call timed,formatting,cargo fmt --all --check)
	$(call timed,scripts,.ci/lint-scripts)
	$(call timed,manual,docs/site/build --optional)
	PATH="$$(realpath '$(TARGET_DIR)')/tools:$$PATH" cargo deny --locked check licenses bans sources
	$(call timed,clippy,cargo clippy $(WORKSPACE) --all-targets -- -D warnings)
	$(call timed,documentation of the code,RUSTDOCFLAGS=-Dwarnings cargo doc $(WORKSPACE) --no-deps --document-private-items)

HAS_HISTORY := $(filter false,$(shell test -e .git && git rev-parse --is-shallow-repository 2>/dev/null))
# In CI, a missing history is a failure.
NEEDS_HISTORY ?= $(CI)

test-with-tools: ## Run the tests that need the programs of `make tools`, or root (part of `make ci`)
	$(call timed,tests with tools,tests/tools/run-ignored 'needs test tools')
ifeq ($(HAS_HISTORY)$(NEEDS_HISTORY),)
	@echo 'skipped: the tests that need the history of the repository, which a source archive or a shallow clone lacks'
else
	$(call timed,tests with the history,tests/tools/run-ignored 'needs the history')
endif

TRIAL ?= $(TARGET_DIR)/flotilla-trial

trial: ## Build an optimized program that is quick to build again after an edit: target/flotilla-trial
	CARGO_INCREMENTAL=1 cargo build --release --locked --bin flotilla --features '$(FEATURES)'
# It is not the release build, and may have planted bugs, so nobody must find it in its place.
	cp --remove-destination $(RELEASE)/flotilla '$(TRIAL)'
	rm $(RELEASE)/flotilla

tools: ## Install missing programs that the tests need (NO_INSTALL=1: only report them)
	$(call timed,install the test tools,.ci/tools $(TOOLS_OPTION))

setup: tools

fix: ## Format the code and apply clippy's fixes
	cargo fmt --all
	cargo clippy $(WORKSPACE) --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

conformance: tools ## Run the official conformance tests: on one node, on three, and while the leader is killed
	cargo test $(WORKSPACE) conformance:: -- --include-ignored --nocapture

FUZZ_SECONDS ?= 600
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard fuzz/fuzz_targets/*.rs)))

# 0 lets the fuzzer choose.
FUZZ_SEED ?= 0
# The parsers are safe Rust, so a sanitizer would only slow them down. fuzz/Cargo.toml has the profile.
FUZZ_OPTIONS = --dev --sanitizer none --codegen-units 16 --target-dir $(TARGET_DIR)/fuzz
# An input fails if it needs more memory at once, or more seconds, even in this slow build.
FUZZ_LIMITS = -malloc_limit_mb=64 -rss_limit_mb=1024 -timeout=10

fuzzers: ## Build the fuzzers. Needs cargo-fuzz
	cargo fuzz build $(FUZZ_OPTIONS)

# Inputs that have failed before run first.
fuzz: ## Fuzz each parser, or FUZZ_TARGETS, for FUZZ_SECONDS (600). Needs cargo-fuzz
	@for target in $(FUZZ_TARGETS); do \
		mkdir -p fuzz/corpus/$$target && cp -n fuzz/seeds/$$target/* fuzz/artifacts/$$target/* fuzz/corpus/$$target/ 2>/dev/null; \
		cargo fuzz run $(FUZZ_OPTIONS) $$target -- \
			-seed=$(FUZZ_SEED) -max_total_time=$(FUZZ_SECONDS) -max_len=4096 $(FUZZ_LIMITS) -print_final_stats=1 || exit 1; \
	done

# Optimized, and with openraft's validation of its own state. All other crates are shared with `make test`.
simulation:
	cargo build $(WORKSPACE) --bin simulation --features '$(FEATURES)' --config profile.dev.package.validit.debug-assertions=true \
		$(foreach crate,openraft flotilla-raft simulation,--config profile.dev.package.$(crate).opt-level=2)

simulate: simulation ## Run clusters in simulated time until a seed fails or you stop it (ARGS='--minutes 60')
	$(TARGET_DIR)/debug/simulation search $(ARGS)

chaos: gate ## The same as `make gate`

CHAOS := cargo run --release --locked --package chaos-tests --
SCENARIOS ?= dead-machine 'dead-machine --machines 5' sick-node zones upgrade 'stop-all --from $(TARGET_DIR)/tools/3d40db2' \
	scaling shrinking lost-volume drain power-cut api-server clusters pod-logins backups documents argo \
	second-site restricted uninstall models manual ipv6 random-user spreading traefik aks
IMAGE = $(TARGET_DIR)/image/flotilla-$(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml).tar

chaos-kubernetes: tools image ## Run the image in a real Kubernetes cluster, without a record (SCENARIOS='drain ipv6')
	cargo build --release --locked --bin flotilla
	tests/tools/build-release previous
	$(if $(findstring 3d40db2,$(SCENARIOS)),tests/tools/build-release 3d40db2)
	for scenario in $(SCENARIOS); do $(CHAOS) kubernetes $$scenario --image $(IMAGE) || exit 1; done

bench: ## Show where the benchmarks are documented
	@echo 'docs/performance.md has the figures, and benches/README.md their commands.'

docs: ## Build the manual as a web site, and check its links: target/site/
	.ci/linters --conda-only
	docs/site/build

image: ## Build a container image with buildah: target/image/*.tar
	deploy/build-image

release: ## Build the files of a release for x86-64 and arm64, and start each of them: target/release-files/
	.ci/tools --release
	tests/tools/build-release previous
	cargo build --release --package chaos-tests --locked
	deploy/release
	deploy/try-release '$(TARGET_DIR)/release-files'

advisories: ## Check the dependencies against the current security advisories
	.ci/linters --conda-only
	PATH="$$(realpath '$(TARGET_DIR)')/tools:$$PATH" cargo deny --locked check advisories

pictures: tools ## Take the pictures of the README: two web pages and a terminal session
	cargo build --release --workspace --locked
	docs/images/take

manifests: ## Render deploy/kustomize and deploy/reporter.yaml from the Helm chart
	deploy/manifests

deploy-check: ## Check the Helm chart, its alerts and the manifests that are rendered from it
	deploy/check

clean: ## Remove everything that was built
	cargo clean
