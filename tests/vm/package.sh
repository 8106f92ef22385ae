# Installs, upgrades and removes the Debian package on one Debian 13 machine without a toolchain. The machine has no
# package mirror, so it already has runc. Each step builds on the previous steps.

fetch() { cached debian-13-runc bootstrap bpftool,curl,runc; }

run() {
    boot_with_package "$1"
    trap '[ $? -eq 0 ] || TIMEOUT=60 on 1 "journalctl -n 40 -u meshd -u mesh-shutdown"' EXIT
    # The addresses are part of the inventory.
    on 1 '/usr/lib/systemd/systemd-networkd-wait-online --any --ipv4; inventory >/root/before'
    local check
    for check in release_check_passes quick_start_works documentation_is_installed upgrade_keeps_tasks \
        purge_keeps_state reinstallation_resumes_cluster reset_and_purge_leave_nothing; do
        step "$check"
        "$check"
    done
}

boot_with_package() {
    local root=$scratch/root
    mkdir "$root"
    tar -x -C "$root" -f "$cache/debian-13-runc/root.tar"
    cp "$1" "$here/../installed" "$root/root"
    install -t "$root/usr/local/bin" "$here/guest/inventory"
    configure_debian 1 "$root"
    create_disk 1 "$root" kernel-stable
    power_on 1
    wait_for_boot 1
    on 1 'systemctl is-system-running --wait >/dev/null || { systemctl --failed; exit 1; }'
}

# Runs a script in the directory of the package, and prints its output only if it fails.
quietly() { on 1 "cd /root; { $1; } >/root/output 2>&1 || { cat /root/output; exit 1; }"; }

published_port_works() { [[ $(curl -fsS -m 10 --noproxy '*' http://192.0.2.11:8080/) == *client=192.0.2.200:* ]]; }

# The release workflow runs the same script on Ubuntu.
release_check_passes() { quietly 'apt-get install -y ./mesh_*.deb && ./installed native'; }

# Runs the manual's commands for the first node. Only the timers are changed, because emulation is slow.
quick_start_works() {
    local prompt command
    quick_start_commands >"$scratch/commands"
    while read -r prompt command <&3; do
        case "$prompt $command" in
        node2*) ;;
        *'swarm init'*) quietly "$command --dispatcher-heartbeat 60s" ;;
        node*) quietly "timeout 600 ${command/--name/--health-interval 5m --health-timeout 1m --name}" ;;
        client*https:*) no_proxy='*' eventually ${command/192.0.2.12/192.0.2.11} ;;
        client*) no_proxy='*' ${command/192.0.2.12/192.0.2.11} | grep client=192.0.2.200: ;;
        *) fail "unknown prompt: $prompt" ;;
        esac
    done 3<"$scratch/commands"
    on 1 'systemctl is-enabled --quiet meshd
        meshd --version
        meshctl volume create data >/dev/null
        echo precious >/var/lib/mesh/native/volumes/data/_data/file'
}

documentation_is_installed() {
    on 1 'cd /usr/share
        ls man/man1/meshd.1.gz man/man1/meshctl-service-create.1.gz bash-completion/completions/meshctl \
            zsh/vendor-completions/_meshctl doc/mesh/copyright doc/mesh/changelog.gz >/dev/null
        grep -q tokio doc/mesh/THIRD-PARTY-NOTICES'
}

# dpkg runs the same scripts for a reinstallation as for an upgrade. The new daemon also reads the edited settings.
upgrade_keeps_tasks() {
    local task_pids='cat /sys/fs/cgroup/mesh/*/container/cgroup.procs' before
    before=$(on 1 "$task_pids")
    [ "$(wc -l <<<"$before")" = 3 ] || fail "expected three task processes: $before"
    quietly 'sed -i "s/^#metrics-addr.*/metrics-addr = \"0.0.0.0\"/" /etc/mesh/meshd.toml && dpkg -i mesh_*.deb'
    eventually curl -fsS -m 30 --noproxy '*' http://192.0.2.11:9323/metrics
    [ "$(on 1 "$task_pids")" = "$before" ] || fail 'the upgrade replaced tasks'
    published_port_works
}

purge_keeps_state() {
    quietly 'apt-get purge -y mesh'
    on 1 'grep -qx precious /var/lib/mesh/native/volumes/data/_data/file
        grep -qx "populated 0" /sys/fs/cgroup/mesh/cgroup.events
        test ! -e /etc/mesh'
}

reinstallation_resumes_cluster() {
    quietly 'dpkg -i mesh_*.deb'
    eventually published_port_works
    on 1 'meshctl volume ls -q | grep -x data'
}

# The tasks are still running when the reset starts.
reset_and_purge_leave_nothing() {
    quietly 'systemctl stop meshd && echo y | meshd reset && apt-get purge -y mesh'
    # The kernel frees BPF objects and network namespaces asynchronously.
    on 1 'for attempt in $(seq 10); do inventory | diff /root/before - >/root/output && exit; sleep 2; done
        cat /root/output; exit 1' || fail 'the machine differs from its state before the installation'
}
