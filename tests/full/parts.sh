# The parts of `make test-full`, which `run` executes in this order. Split a part that takes more than 30 minutes.

build() { cargo build --locked --workspace --bins --tests; }

# Usage: run_tests SETUP_MODES FILTER [OPTION...]
# Runs the tests that match a nextest filter. Fails if there are none.
run_tests() {
    for mode in tests $1; do .ci/setup "$mode"; done
    build
    MESH_LAB_TMPFS=${MESH_LAB_TMPFS-true} \
        cargo nextest run --locked --workspace --no-fail-fast --tests --profile full -E "$2" "${@:3}"
}

# Usage: with NAME=VALUE COMMAND...
with() {
    export "${1?}"
    "${@:2}"
}
long() { with MESH_LONG=1 "$@"; }

# Prints a filter for the lab tests whose names start with one of the arguments.
lab_filter() (
    IFS='|'
    echo "binary(lab) & test(/^($*)/)"
)

# Usage: lab_part NAME SETUP_MODES PATH
# Defines a part that runs the lab tests under a module path with all their repetitions, unless an earlier part has run
# them. The upgrade tests need a second build, and `compose_projects` needs files that are not in the repository.
taken=(cluster::upgrade::{,shop::}upgrade_ stacks::compose_projects::)
lab_part() {
    part "$1" with MESH_LAB_TMPFS="${tmpfs-true}" long run_tests "$2" \
        "($(lab_filter "$3")) - ($(lab_filter "${taken[@]}"))" --run-ignored all
    taken+=("$3")
}

lints() {
    make lint
    cargo test --locked --workspace --doc --quiet
    RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --document-private-items --quiet
    cargo clippy --locked -p meshctl --no-default-features --all-targets --quiet -- -D warnings
}

packet_tests() {
    .ci/setup tests
    cargo test --locked --workspace --test packet -- "$@"
}

# Runs one lab test for each feature, and the lab tests that check something different on Docker.
docker_runtime() {
    export MESH_RUNTIME=docker
    local features others
    features=$(sed -n '/^\[profile.features\]/,/^$/s/.*test(=\(.*\))$/\1/p' .config/nextest.toml)
    others=(
        clients::{discovery::,docker_api::docker_py}
        containers::image_distribution::
        security::secrets::
        services::{options,unschedulable_tasks}::
        storage::volumes::{backups,commands,identity,moves}::
    )
    run_tests 'clients backup' "$(lab_filter $features "${others[@]}")" --run-ignored all
}

# Usage: current_docker classic|containerd
# Runs the tests of the Docker runtime, and the lab tests of images, on a current engine with this image store.
current_docker() {
    .ci/setup docker
    local engine=${XDG_CACHE_HOME:-$HOME/.cache}/mesh/tools/current-docker
    export PATH=$engine/$1:$engine/bin:$PATH MESH_RUNTIME=docker
    local tests=(containers::{docker_runtime::,image_distribution::,registry::{private,unused}_} stacks::builds::)
    run_tests '' "binary(docker) | ($(lab_filter "${tests[@]}"))" --run-ignored all
}

# Usage: upgrade TEST_PREFIX BUILD_ARGUMENT...
upgrade() {
    .ci/setup tests
    MESH_OTHER_BIN=$(tests/upgrade/build "${@:2}")
    export MESH_OTHER_BIN
    run_tests '' "$(lab_filter "$1")" --run-ignored all
}

upgrade_from_release() {
    local commit
    commit=$(tests/upgrade/previous-release)
    [ -n "$commit" ] || skip 'there is no older supported release'
    upgrade 'cluster::upgrade::(shop::)?upgrade_from_last' release "$commit"
}

bin=${MESH_BIN:-$target/$(rustc --print host-tuple)/debug}
in_vm() {
    .ci/setup vm "$1"
    build
    ${SUDO-} tests/vm/run "$@"
}

debian_package() {
    if [ -z "$package" ]; then
        .ci/setup dist
        build
        control/daemon/packaging/dist --fast "$bin" "$target/test-dist"
        package=$(echo "$target"/test-dist/*.deb)
    fi
    in_vm "$1" "$package"
}

# Installs a snapshot of the tree from a git URL, which ignores .cargo/config.toml and Cargo.lock, and tests the result.
cargo_install() {
    local work=$target/cargo-install
    local git=(git --git-dir "$work/source.git" --work-tree . -c user.name=test -c user.email=test@localhost)
    .ci/setup
    git init --quiet --bare "$work/source.git"
    "${git[@]}" add --all
    "${git[@]}" commit --quiet --allow-empty --message snapshot
    (cd / && cargo install --debug --force --git "file://$work/source.git" --root "$work" --target-dir "$work/target" \
        meshd meshctl)
    local tests=(clients::docs::getting_started::{commands_to_add_,readme_} network::ingress::published_port_reaches)
    with MESH_BIN="$work/bin" run_tests '' "test(/^host_libc::/) | ($(lab_filter "${tests[@]}"))"
}

part lints lints
part core long run_tests '' 'package(mesh-core)'
part simulation long run_tests '' 'binary(sim)'
part crates long run_tests '' 'not (package(mesh-core) | binary(/^(sim|dataplane|lab)$/))'
part differential run_tests 'clients gateway' 'package(mesh-compose) | package(mesh-proxy)' --run-ignored only
part packet long packet_tests
part mutants packet_tests --ignored --nocapture
part namespaces long run_tests '' 'binary(dataplane)'

# Each folder of tests/lab is a part. The parts before it take out the modules that run long or need another setup.
tmpfs=false lab_part tutorial '' clients::docs::production_tutorial::
tmpfs=false lab_part docs '' clients::docs::
lab_part clients clients clients::

lab_part control-plane-faults '' cluster::control_plane_faults::
lab_part cluster '' cluster::

tmpfs=false lab_part containers '' containers::

tmpfs=false lab_part daemon '' daemon::

lab_part gateway gateway gateway::

lab_part ipv6 ipv6 network::ipv6::
lab_part requests requests network::request_proxy::
tmpfs=false lab_part network '' network::

lab_part status-machines browser observability::status_faults::faults_of_machines
lab_part status-services browser observability::status_faults::faults_of_services
lab_part status-calm '' observability::status_faults::ordinary_operations
lab_part observability 'browser clients' observability::

lab_part budgets '' security::budgets::
lab_part encryption '' security::encryption::
tmpfs=false lab_part security '' security::

lab_part services clients services::

# `make test-soak` runs this test for an hour.
part soak with SOAK_MINUTES=0 run_tests requests "$(lab_filter stacks::soak::)" --run-ignored all
taken+=(stacks::soak::)
lab_part stack-traffic '' stacks::shop_traffic::
lab_part stacks clients stacks::

tmpfs=false lab_part storage backup storage::
part reflinks run_tests backup 'test(snapshot_shares_blocks_on_xfs)' --run-ignored all

lab_part canary-matrix clients updates::canary_matrix::
lab_part updates clients updates::

lab_part support '' support::

# These parts repeat lab tests in another configuration, each test once.
network=$(lab_filter network::{egress,ingress,interfaces,isolation,kept_addresses,node_dns,ports,vip,weights}:: \
    observability::doctor:: security::encryption::overlay_networks::)
part on-docker docker_runtime
part docker-classic-store current_docker classic
part docker-containerd-store current_docker containerd
part with-xdp with MESH_LAB_XDP=generic run_tests '' "$network" --run-ignored all
part with-direct-replies with MESH_INGRESS_REPLY=direct run_tests '' "$network" --run-ignored all
part with-encryption with MESH_LAB_ENCRYPTION=on run_tests '' \
    "$(lab_filter cluster::{failover,lost_nodes}:: network::{ingress,vip,weights}:: security::policy_bypass::)" \
    --run-ignored all

part upgrade-to-next upgrade cluster::upgrade::upgrade_to_next next
part upgrade-from-release upgrade_from_release
part package debian_package package
part fresh debian_package fresh
part systemd in_vm systemd "${package:-$bin}"
part cargo-install cargo_install
