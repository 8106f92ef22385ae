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

# Usage: lab_part NAME SETUP_MODES PREFIX...
# Defines a part that runs lab tests with all their repetitions, unless an earlier part has run them.
# The upgrade tests need a second build, and `compose_projects::` needs files that are not in the repository.
taken=(upgrade::upgrade_ compose_projects::)
lab_part() {
    part "$1" with MESH_LAB_TMPFS="${tmpfs-true}" long run_tests "$2" \
        "($(lab_filter "${@:3}")) - ($(lab_filter "${taken[@]}"))" --run-ignored all
    taken+=("${@:3}")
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
    others='compat::docker_py discovery:: explain:: images:: secrets:: service_options:: volume'
    run_tests clients "$(lab_filter $features $others)" --run-ignored all
}

# Usage: current_docker classic|containerd
# Runs the tests of the Docker runtime, and the lab tests of images, on a current engine with this image store.
current_docker() {
    .ci/setup docker
    local engine=${XDG_CACHE_HOME:-$HOME/.cache}/mesh/tools/current-docker
    export PATH=$engine/$1:$engine/bin:$PATH MESH_RUNTIME=docker
    run_tests '' "binary(docker) | ($(lab_filter docker:: images:: registry::{private,unused}_ stack_build::))" --run-ignored all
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
    upgrade upgrade::upgrade_from_last release "$commit"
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
    with MESH_BIN="$work/bin" run_tests '' "test(/^host_libc::/) | ($(lab_filter docs::{commands_to_add_,readme_} ingress::published_port_reaches))"
}

part lints lints
part core long run_tests '' 'package(mesh-core)'
part simulation long run_tests '' 'binary(sim)'
part crates long run_tests '' 'not (package(mesh-core) | binary(/^(sim|dataplane|lab)$/))'
part differential run_tests 'clients gateway' 'package(mesh-compose) | package(mesh-proxy)' --run-ignored only
part packet long packet_tests
part mutants packet_tests --ignored --nocapture
part namespaces long run_tests '' 'binary(dataplane)'

lab_part busy-cpu '' busy_cpu::
lab_part failover '' failover:: linearizability:: lost_nodes:: manager_outage:: sessions::
lab_part control-plane-faults '' control_plane_faults::
lab_part clustered-software clients clustered_software::
lab_part membership '' node_add:: walk::
tmpfs=false lab_part disks '' backup:: disks:: recovery:: state_files::
tmpfs=false lab_part volumes '' volume
tmpfs=false lab_part repository backup repository:: repository_storage::
tmpfs=false lab_part repository-faults backup repository_faults::
tmpfs=false lab_part tutorial '' tutorials::production::
lab_part updates clients proxies:: updates::
lab_part hold clients hold::
lab_part explain '' explain_traffic::
lab_part releases clients releases::
lab_part canaries '' canary::
lab_part canary-matrix clients canary_matrix::
lab_part stack '' stack:: stack_build::
lab_part stack-traffic '' stack_traffic::
lab_part budgets '' '\w+_budgets::'
lab_part encryption '' cluster_encryption:: encryption:: sites:: tunnel_floods:: upgrade::encryption_
lab_part certificates gateway gateway_certificates::
lab_part gateway-updates gateway gateway_updates::
lab_part gateway-clients gateway gateway_clients::
lab_part gateway gateway gateway
lab_part requests requests grpc:: requests::
lab_part ipv6 ipv6 ipv6::
lab_part dashboard browser dashboard::
lab_part status clients status:: status_faults::loss_
lab_part status-machines browser status_faults::faults_of_machines
lab_part status-services browser status_faults::faults_of_services
lab_part status-calm '' status_faults::
lab_part clients clients compat:: compose discovery::
# `make test-soak` runs this test for an hour.
part soak with SOAK_MINUTES=0 run_tests requests "$(lab_filter soak::)" --run-ignored all
taken+=(soak::)
tmpfs=false lab_part other-labs-a-m '' '[a-m]'
tmpfs=false lab_part other-labs '' .

# These parts repeat lab tests in another configuration, each test once.
network=$(lab_filter {doctor,egress,encryption,ingress,interfaces,isolation,kept_addresses,node_dns,ports,vip,weights}::)
part on-docker docker_runtime
part docker-classic-store current_docker classic
part docker-containerd-store current_docker containerd
part with-xdp with MESH_LAB_XDP=generic run_tests '' "$network" --run-ignored all
part with-direct-replies with MESH_INGRESS_REPLY=direct run_tests '' "$network" --run-ignored all
part with-encryption with MESH_LAB_ENCRYPTION=on run_tests '' \
    "$(lab_filter {failover,ingress,lost_nodes,policy_bypass,vip,weights}::)" --run-ignored all

part upgrade-to-next upgrade upgrade::upgrade_to_next next
part upgrade-from-release upgrade_from_release
part package debian_package package
part fresh debian_package fresh
part systemd in_vm systemd "${package:-$bin}"
part cargo-install cargo_install
