# On a fresh Debian machine with Rust, `make demo` and `make test` install all other tools that they need.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

TRIPLE := $(shell rustc -vV | sed -n 's/^host: //p')
TARGET := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET)/$(TRIPLE)/release
DEV_BIN := $(TARGET)/$(TRIPLE)/debug
PREFIX ?= /usr/local
PACKAGING := control/daemon/packaging
# The demo and the test programs need root for namespaces, BPF and cgroups. Cargo itself runs as the calling user,
# so that the files in target/ are not owned by root.
SUDO := $(if $(filter 0,$(shell id -u)),,sudo --preserve-env=PATH,HOME,CARGO_HOME,RUSTUP_HOME,XDG_CACHE_HOME,MESH_BIN,MESH_OTHER_BIN,MESH_DEBIAN_MIRROR,MESH_LONG,MESH_RUNTIME,MESH_LAB_XDP,MESH_LAB_ENCRYPTION,MESH_LAB_TMPFS,MESH_INGRESS_REPLY,SEED,SEEDS,SOAK_MINUTES)
RUNNER := CARGO_TARGET_$(shell echo $(TRIPLE) | tr a-z- A-Z_)_RUNNER

TOOLS := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/mesh/tools
# The tests run servers that .ci/setup has unpacked, and programs that are not on an ordinary user's PATH.
export PATH := $(TOOLS)/docker/bin:$(PATH):$(TOOLS)/bin:$(TOOLS)/deny/bin:/usr/sbin

# Every dev build selects the whole workspace, because Cargo derives the features of dependencies from the selection.
WORKSPACE := --locked --workspace
# The profiles in .config/nextest.toml select the tests and schedule the labs.
TEST := cargo nextest run $(WORKSPACE) --no-fail-fast
# Prefix that makes Cargo run the test programs as root.
AS_ROOT := $(if $(SUDO),$(RUNNER)='$(SUDO)')

# The test programs that need no root, except for the tests in modules named `needs_root`.
UNPRIVILEGED_TESTS := --lib --bins \
    $(addprefix --test ,captured copies daemon gateway orchestration server sim structure transport whoami)

.PHONY: help
help: ## list the available targets
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 22

.PHONY: setup
setup: ## install missing build dependencies
	@.ci/setup

.PHONY: root
root:
	@.ci/preflight

.PHONY: sudo
sudo:
	@[ "$$(id -u)" -eq 0 ] || command -v sudo >/dev/null || \
	    { echo 'make: this target needs root: become root, or install sudo' >&2; exit 1; }

# Only this target passes the commit to `meshd --version`, so that a new commit does not rebuild development builds.
.PHONY: build
build: export MESH_COMMIT ?= $(shell git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null)
build: setup ## build optimised meshd and meshctl binaries in target/<host>/release
	@echo '==> building meshd and meshctl (eBPF programs included)'
	@cargo build --release --locked -p meshd -p meshctl

.PHONY: install
install: sudo build ## build and install meshd, meshctl, the systemd units and man pages under PREFIX (/usr/local)
	@$(if $(SUDO),sudo) $(PACKAGING)/install $(BIN) $(DESTDIR)$(PREFIX) $(PREFIX)

.PHONY: uninstall
uninstall: sudo ## stop meshd and its tasks, and remove what `install` has installed; keeps the node's state
	@$(if $(SUDO),sudo) $(PACKAGING)/uninstall $(DESTDIR)$(PREFIX)

.PHONY: dist
dist: build ## build a Debian package, a tarball and their symbols for this machine's architecture in target/dist
	@.ci/setup dist
	@$(PACKAGING)/dist $(BIN) $(TARGET)/dist

.PHONY: client
client: ## build only meshctl, without `meshctl lab`; needs neither the eBPF toolchain nor root
	@echo '==> building meshctl'
	@cargo build --release --locked -p meshctl --no-default-features

.PHONY: ebpf
ebpf: setup ## build only the eBPF programs and the dataplane crate
	@cargo build --release --locked -p mesh-dataplane

.PHONY: demo
demo: root ## start a three-node lab, show the main features and clean up
	@.ci/setup
	@echo '==> building meshd and meshctl with the quick profile (`make install` optimises them)'
	@cargo build $(WORKSPACE) --bin meshd --bin meshctl
	@$(SUDO) tests/demo $(DEV_BIN)

.PHONY: clippy
clippy: setup ## run clippy
	@echo '==> running clippy'
	@cargo clippy $(WORKSPACE) --all-targets --quiet -- -D warnings
	@cargo clippy --locked --manifest-path ebpf/programs/Cargo.toml --target-dir $(TARGET)/ebpf-lint --quiet -- -D warnings

.PHONY: check
check: ## run the tests that do not need root
	@.ci/setup check
	@$(TEST) $(UNPRIVILEGED_TESTS) -- --skip needs_root::
	@cargo test $(WORKSPACE) --doc --quiet

.PHONY: test-tools
test-tools: root
	@.ci/setup tests

.PHONY: test-programs
test-programs: test-tools
	@echo '==> building meshd, meshctl and the tests'
	@cargo build $(WORKSPACE) --bins --tests

# The labs keep their data in memory, so that the result does not depend on the host's disk.
# nextest starts a process for each test, so it skips the packet tests, which share their loaded eBPF programs.
.PHONY: test
test: export MESH_LAB_TMPFS ?= true
test: test-programs ## run the unit, simulation, packet and namespace tests, and one lab test for each feature
	@cargo test $(WORKSPACE) --doc --quiet
	@$(AS_ROOT) cargo test $(WORKSPACE) --test packet --quiet
	@$(AS_ROOT) $(TEST) --tests --profile features

.PHONY: test-lab
test-lab: export MESH_LAB_TMPFS ?= true
test-lab: test-programs ## run the other lab tests of CI
	@$(AS_ROOT) $(TEST) --test lab --profile features --ignore-default-filter -E 'not default()'

.PHONY: test-full
test-full: root ## run the long tests that have not yet passed on this tree (takes hours); PARTS='name …' selects parts
	@SUDO='$(SUDO)' $(AS_ROOT) tests/full/run $(PARTS)

.PHONY: test-release
test-release: root dist ## run `test-full` with the package and the binaries of `dist`
	@SUDO='$(SUDO)' $(AS_ROOT) tests/full/run --package $(TARGET)/dist/mesh_*.deb $(PARTS)

.PHONY: test-soak
test-soak: export MESH_LAB_TMPFS ?= true
test-soak: root ## run the example stack for SOAK_MINUTES (60) with a fault every minute, and look for leaks and lost writes
	@.ci/setup requests
	@cargo build $(WORKSPACE) --bins --test lab
	@$(AS_ROOT) cargo test $(WORKSPACE) --test lab -- --ignored --nocapture stacks::soak::

.PHONY: test-kernel
test-kernel: root ## start meshd on Debian 13's kernel in a virtual machine and send it a request
	@.ci/setup vm
	@cargo build $(WORKSPACE) --bin meshd --bin meshctl
	@$(SUDO) tests/vm/run smoke $(abspath $(DEV_BIN))

.PHONY: test-vm
test-vm: test-kernel test-vm-xdp test-vm-packet test-vm-netns ## run `test-kernel` and `test-vm-*`

.PHONY: test-vm-xdp
test-vm-xdp: root ## forward a published port with native XDP in the virtio_net and igb drivers
	@.ci/setup vm xdp
	@cargo build $(WORKSPACE) --bin meshd --bin meshctl
	@$(SUDO) tests/vm/run xdp $(abspath $(DEV_BIN))

.PHONY: test-vm-packet
test-vm-packet: root ## run the packet tests on each Debian kernel; SERIES='6.12 …' selects some
	@.ci/setup vm kernels $(SERIES)
	@$(call test_in_vm,packet,kernels) $(SERIES)

.PHONY: test-vm-netns
test-vm-netns: root ## run the namespace tests on Debian 13's kernel; TESTS='name …' selects some
	@.ci/setup vm namespaces
	@$(call test_in_vm,dataplane,namespaces) $(TESTS)

# Builds the test program that the first argument names, and passes it to the suite of tests/vm that the second names.
# The program is optimised, because QEMU emulates function calls slowly.
test_in_vm = tests=$$(cargo test $(WORKSPACE) --test $(1) --no-run --message-format json-render-diagnostics \
    --config profile.dev.package.mesh-tests.opt-level=2 | \
    sed -n 's|.*"executable":"\([^"]*/out/$(1)-[^"]*\)".*|\1|p'); $(SUDO) tests/vm/run $(2) "$$tests"

.PHONY: docs
docs: SOURCE_URL ?= file://$(CURDIR)
docs: ## build the documentation's site in target/docs/book, and check its links
	@.ci/setup docs
	@PATH=$(TOOLS)/mdbook/bin:$$PATH docs/site/build $(TARGET)/docs $(SOURCE_URL)

.PHONY: reference
reference: setup ## regenerate the generated pages in docs/reference
	@MESH_UPDATE_REFERENCE=1 cargo test $(WORKSPACE) --lib --bins --test structure --quiet -- reference_page_is_current

.PHONY: fixtures
fixtures: FIXTURES = tests/formats/$(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
fixtures: setup ## record this version's formats in tests/formats
	@[ ! -e $(FIXTURES)/commit ] || { echo 'make: this version is released; raise it in Cargo.toml first' >&2; exit 1; }
	@mkdir -p $(FIXTURES)
	@MESH_UPDATE_FIXTURES=1 cargo test $(WORKSPACE) --lib --test structure --quiet -- compatible_with_release_fixtures

.PHONY: sim
sim: setup ## run the deterministic simulation: SEEDS=n runs n seeds, SEED=k runs only seed k
	@cargo test $(WORKSPACE) --test sim -- --nocapture

.PHONY: fuzz
fuzz: root ## fuzz each parser of untrusted input for DURATION seconds (600); TARGETS='name …' selects some
	@.ci/setup fuzz
	@SUDO='$(SUDO)' tests/fuzz/run $(or $(DURATION),600) $(TARGETS)

# BENCH_PROFILE=dev spares the benchmarks' program a release build of the libraries, which only some parts measure.
.PHONY: bench
bench: BENCH_PROFILE ?= bench
bench: root build ## benchmark the release build against other systems; PARTS='name …' selects benchmarks
	@.ci/setup tests
	@.ci/setup bench || echo 'bench: systems that could not be installed are skipped'
	@echo '==> measuring (keep the machine idle)'
	@PATH="$$PATH:$(TOOLS)/traefik/bin" MESH_BIN=$(abspath $(BIN)) $(AS_ROOT) cargo bench $(WORKSPACE) \
	    --profile $(BENCH_PROFILE) --config profile.dev.package.mesh-tests.opt-level=2 --bench bench -- $(PARTS)

.PHONY: lint
lint: lint-format lint-dependencies clippy ## check formatting and dependencies, and run `clippy`

.PHONY: lint-format
lint-format:
	@cargo fmt --all --check
	@cargo fmt --manifest-path ebpf/programs/Cargo.toml --check

.PHONY: lint-dependencies
lint-dependencies:
	@.ci/setup lint
	@! cargo tree --locked -p meshctl --no-default-features --prefix none | grep '^mesh-dataplane ' || \
	    { echo 'lint: `make client` would need the eBPF toolchain' >&2; exit 1; }
	@features() { cargo tree $(WORKSPACE) --edges "$$1" --prefix none --format '{p} {f}' | sed 's/ (\*)$$//' | sort -u; }; \
	    ! comm -23 <(features normal,build) <(features normal,build,dev) | grep . || \
	    { echo 'lint: the tests enable more features in these crates; add them to tests/Cargo.toml' >&2; exit 1; }
	@if ! command -v cargo-deny >/dev/null; then \
	    echo 'lint: skipped cargo-deny, which is not installed (cargo install cargo-deny)'; \
	elif timeout 60 cargo deny --log-level off fetch db 2>/dev/null; then cargo deny --log-level error check; \
	else echo 'lint: skipped the advisory check, because the RustSec database cannot be reached'; \
	    cargo deny --log-level error check bans licenses sources; fi

.PHONY: clean
clean: ## remove the build output (the tool cache stays)
	@cargo clean
	@rm -rf ebpf/programs/target
