# Two commands do everything on a fresh Debian machine with Rust: `make demo` and `make test`.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

TRIPLE := $(shell rustc -vV | sed -n 's/^host: //p')
TARGET := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET)/$(TRIPLE)/release
PREFIX ?= /usr/local
# Namespaces, BPF and cgroups need root: the demo, and the tests themselves. Cargo runs as who calls it, so
# that target/ stays theirs.
SUDO := $(if $(filter 0,$(shell id -u)),,sudo --preserve-env=PATH,HOME,CARGO_HOME,RUSTUP_HOME,MESH_BIN,MESH_LONG,MESH_RUNTIME,MESH_LAB_XDP,MESH_INGRESS_REPLY,MESH_SOCKET_LB,SEED,SEEDS)
RUNNER := CARGO_TARGET_$(shell echo $(TRIPLE) | tr a-z- A-Z_)_RUNNER

# Cargo for the demo and the tests: optimises less.
QUICK := cargo

.PHONY: help
help: ## what there is
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 22

.PHONY: setup
setup: ## install what the build needs and this machine lacks
	@.ci/setup

.PHONY: root
root:
	@[ "$$(id -u)" -eq 0 ] || command -v sudo >/dev/null || \
	    { echo 'make: namespaces, BPF and cgroups need root: become root, or install sudo' >&2; exit 1; }

.PHONY: build
build: setup ## meshd and meshctl, optimised, into target/<host>/release
	@echo '==> building meshd and meshctl (eBPF programs included)'
	@cargo build --release --locked -p meshd -p meshctl

.PHONY: install
install: root build ## the same, and copy both to PREFIX/bin (/usr/local/bin), with a unit for systemd
	@$(if $(SUDO),sudo) install -D -t $(DESTDIR)$(PREFIX)/bin $(BIN)/meshd $(BIN)/meshctl
	@sed 's|/usr/local|$(PREFIX)|' control/daemon/meshd.service | \
	    $(if $(SUDO),sudo) install -D -m 644 /dev/stdin $(DESTDIR)$(PREFIX)/lib/systemd/system/meshd.service

.PHONY: client
client: ## meshctl alone, without labs: no eBPF toolchain, no root
	@echo '==> building meshctl'
	@cargo build --release --locked -p meshctl --no-default-features

.PHONY: ebpf
ebpf: setup ## the eBPF programs alone
	@cargo build --release --locked -p mesh-dataplane

.PHONY: demo
demo: root setup ## bring up a three-node lab, run the main job, show it, clean up
	@echo '==> building meshd and meshctl for a quick look (`make install` optimises them)'
	@$(QUICK) build --locked -p meshd -p meshctl
	@$(SUDO) tests/demo $(BIN)

.PHONY: test
test: root ## every test
	@.ci/setup tests
	@echo '==> building every test, and meshd and meshctl for them'
	@$(QUICK) build --locked --workspace --bins --tests
	@echo '==> running every test'
	@MESH_BIN=$(abspath $(BIN)) $(if $(SUDO),$(RUNNER)='$(SUDO)') \
	    $(QUICK) test --locked --workspace --no-fail-fast

.PHONY: test-long
test-long: export MESH_LONG := 1
test-long: test ## every test, each property as often as the issue that names it says, and labs in Docker, too (hours)
	@echo '==> running the tests of labs again, with their tasks in Docker'
	@MESH_RUNTIME=docker MESH_BIN=$(abspath $(BIN)) $(if $(SUDO),$(RUNNER)='$(SUDO)') \
	    $(QUICK) test --locked --workspace --test lab --no-fail-fast

NETWORK_TESTS := doctor:: egress:: encryption:: ingress:: interfaces:: isolation:: kept_addresses:: names:: ports:: shares:: vip::

.PHONY: test-matrix
test-matrix: test ## every test, then those of the network with XDP, direct replies and joined sockets each on and off
	@for xdp in off generic; do for reply in through direct; do for sockets in off on; do \
	    echo "==> XDP $$xdp, replies $$reply, joined sockets $$sockets"; \
	    MESH_LAB_XDP=$$xdp MESH_INGRESS_REPLY=$$reply MESH_SOCKET_LB=$$sockets \
	    MESH_BIN=$(abspath $(BIN)) $(if $(SUDO),$(RUNNER)='$(SUDO)') \
	    $(QUICK) test --locked --workspace --test lab -- $(NETWORK_TESTS); done; done; done

.PHONY: sim
sim: setup ## the deterministic simulation: SEEDS=n seeds, or SEED=k alone
	@$(QUICK) test --locked -p mesh-tests --test sim -- --nocapture

.PHONY: bench
bench: root build ## the figures of the design beside what others reach; never fails
	@.ci/setup tests
	@.ci/setup bench || echo 'bench: what is missing is left out'
	@echo '==> measuring (labs come and go; keep the machine quiet)'
	@MESH_BIN=$(abspath $(BIN)) $(if $(SUDO),$(RUNNER)='$(SUDO)') \
	    cargo bench --locked -p mesh-tests --bench bench

.PHONY: lint
lint: export PATH := $(PATH):$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/mesh/tools/deny/bin
lint: ## formatting, clippy, and cargo deny where that or micromamba is installed
	@.ci/setup lint
	@cargo fmt --all --check
	@cargo clippy --release --locked --workspace --all-targets --quiet -- -D warnings
	@cargo clippy --release --locked -p meshctl --no-default-features --all-targets --quiet -- -D warnings
	@! cargo tree --locked -p meshctl --no-default-features --prefix none | grep '^mesh-dataplane ' || \
	    { echo 'lint: `make client` would need the eBPF toolchain' >&2; exit 1; }
	@if command -v cargo-deny >/dev/null; then cargo deny --log-level error check bans licenses sources; \
	    else echo 'lint: cargo-deny is not installed, skipped (cargo install cargo-deny)'; fi

.PHONY: clean
clean: ## remove what was built (the tool cache stays)
	@cargo clean
	@rm -rf ebpf/programs/target
