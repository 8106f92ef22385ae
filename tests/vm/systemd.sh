# Runs a cluster of two Debian 13 machines with systemd and cgroup v2. node1 is the manager and uses the native runtime.
# node2 is a worker with a Docker Engine in its default configuration. Each step builds on the previous steps.

# Health check timers for emulation.
slow_health='--health-interval 1m --health-timeout 1m'

fetch() { fetch_debian; }

run() {
    install_machines "$1"
    trap '[ $? -eq 0 ] || TIMEOUT=60 on 1 "meshctl node ls; meshctl service ps --no-trunc \$(meshctl service ls -q)"' EXIT
    local check
    for check in init_ignores_docker_bridge quick_start_works tasks_reach_names_and_outside \
        meshd_restart_keeps_tasks watchdog_restarts_hung_meshd host_settings_are_repaired \
        memory_limit_covers_swap cluster_works_with_ufw \
        power_off_stops_tasks_gracefully cluster_returns_after_reboot tasks_reach_hosts_behind_wireguard \
        cluster_survives_clock_steps worker_follows_new_address permanent_error_is_not_restarted; do
        step "$check"
        "$check"
    done
}

# Runs the script $1 on both machines at the same time.
on_both() {
    on 1 "$1" &
    on 2 "$1"
    wait $!
}

# Creates both disks and boots the machines. $1 is the Debian package, or a directory of binaries for `make install`.
install_machines() {
    local root=$scratch/root n
    for n in 1 2; do
        mkdir "$root"
        tar -x -C "$root" -f "$cache/debian-13/root.tar"
        if [ -f "$1" ]; then
            cp "$1" "$root/root"
        else
            make -s -C "$here/../.." -o build install BIN="$1" DESTDIR="$root" PREFIX=/usr/local
            strip "$root"/usr/local/bin/*
        fi
        configure_debian "$n" "$root"
        [ "$n" = 2 ] || SYSTEMD_OFFLINE=1 SYSTEMD_LOG_LEVEL=err chroot "$root" systemctl -q disable docker docker.socket containerd
        create_disk "$n" "$root" kernel-stable
        rm -r "$root"
    done
    boot_both
    [ ! -f "$1" ] || on_both 'apt-get install -y /root/mesh_*.deb >/dev/null'
}

boot_both() {
    power_on 1 systemd.journald.forward_to_console=1 systemd.journald.max_level_console=notice
    power_on 2 systemd.journald.forward_to_console=1 systemd.journald.max_level_console=notice
    wait_for_boot 1
    wait_for_boot 2
    on_both 'systemctl is-system-running --wait >/dev/null || { systemctl --failed; exit 1; }'
}

init_ignores_docker_bridge() {
    on 2 'ip address show docker0 | grep -q "inet "
        iptables -S FORWARD | grep -qx -- "-P FORWARD DROP"
        systemctl start meshd
        meshctl swarm init | grep 192.0.2.12:2377 >/dev/null
        meshctl swarm leave --force
        systemctl stop meshd'
}

# Runs the manual's commands on the machines that their prompts name. Only the timeouts are changed, because emulation
# is slow.
quick_start_works() {
    local prompt command token=''
    quick_start_commands >"$scratch/commands"
    while read -r prompt command <&3; do
        case "$prompt $command" in
        # mesh is already installed, but `make install` does not enable meshd.
        'nodes apt install '*) on_both 'systemctl enable --now meshd' ;;
        *'swarm init'*) token=$(on "${prompt#node}" "$command --dispatcher-heartbeat 30s" | grep -o 'SWMTKN-[^ ]*') ;;
        *'swarm join'*)
            # The client stops waiting after 20 seconds, but the node keeps joining.
            on "${prompt#node}" "${command/TOKEN/$token} 2>&1 | grep -E 'joined a swarm|Timeout was reached'"
            eventually on 1 'test "$(meshctl node ls | grep -c Ready)" = 2'
            ;;
        node*) on "${prompt#node}" "timeout 300 ${command/--name/--quiet $slow_health --name} >/dev/null" ;;
        client*https:*) no_proxy='*' eventually $command ;;
        client*) no_proxy='*' $command | grep client=192.0.2.200: ;;
        *) fail "unknown prompt: $prompt" ;;
        esac
    done 3<"$scratch/commands"
    on 1 'meshctl info | grep -i "runtime.*native"; test -e /sys/fs/cgroup/cgroup.controllers'
    on 2 'docker ps --format "{{.Names}}" | grep "^web\."'
    published_port_works
}

# Sends enough requests to each node to reach the tasks on both nodes.
published_port_works() {
    local n
    for n in 1 2; do
        curl -fsS -m 30 --noproxy '*' -H 'Connection: close' "http://192.0.2.1$n:8080/bytes?n=200000&request=[1-9]" \
            >/dev/null || return
    done
}

# The `shell` service has one task on each node. After the stop signal, a task needs longer than the default grace
# period before it writes a file to the host.
tasks_reach_names_and_outside() {
    mkdir "$scratch/www"
    echo outside >"$scratch/www/index.html"
    "$cache/minimal/usr/bin/busybox" httpd -p 192.0.2.200:80 -h "$scratch/www"
    on_both 'mkdir -p /srv/shell /tmp/image/bin
        cp /usr/bin/busybox /tmp/image/bin
        for name in sh sleep wget tail head; do ln -s busybox /tmp/image/bin/$name; done'
    on 1 'tar -c -C /tmp/image . | meshctl image import - busybox
        meshctl network create --driver overlay app
        create="timeout 300 meshctl service create --quiet --mode global --network app"
        $create --name api --no-healthcheck --hostname "{{.Node.Hostname}}" mesh/whoami:1
        $create --name shell --stop-signal SIGUSR1 --stop-grace-period 2m --mount type=bind,src=/srv/shell,dst=/out \
            busybox sh -c "trap \"sleep 20; echo graceful >/out/stopped; exit\" USR1; sleep 1d & wait"' >&2
    names_and_egress_work
}

names_and_egress_work() {
    on 1 'for node in node1 node2; do
        meshctl exec shell.$node sh -ec "wget -qO- -T 20 http://192.0.2.200/
            for i in 1 2 3 4; do wget -qO- -T 20 http://api/; done" >/run/responses
        for expected in outside node1 node2; do grep -q $expected /run/responses; done
    done'
}

running_tasks() { on 1 'meshctl service ps -q --filter desired-state=running web api shell | sort'; }

meshd_restart_keeps_tasks() {
    local before
    before=$(running_tasks)
    on_both 'systemctl stop meshd'
    published_port_works
    on_both 'systemctl start meshd; systemctl daemon-reload; systemctl restart meshd
        test "$(cat /proc/$(systemctl show -P MainPID meshd)/oom_score_adj)" -lt 0'
    eventually names_and_egress_work
    [ "$(running_tasks)" = "$before" ] || fail 'restarting meshd replaced tasks'
    on 1 'test "$(meshctl exec shell.node1 head /proc/1/oom_score_adj)" = 0
        journalctl -u meshd --priority info..info -q | grep -q .'
}

# Until this step, the watchdog must not have fired, although emulation keeps the CPUs busy.
watchdog_restarts_hung_meshd() {
    local before daemon helpers
    local list_helpers='for pid in $(cat /sys/fs/cgroup/system.slice/meshd.service/cgroup.procs); do
        if grep -qaE "dns-server|gateway" /proc/$pid/cmdline && ! grep -qa standby /proc/$pid/cmdline; then echo $pid; fi
        done | sort'
    on_both '! journalctl -u meshd -q | grep "Watchdog timeout"'
    before=$(running_tasks) helpers=$(on 1 "$list_helpers") daemon=$(on 1 'systemctl show -P MainPID meshd')
    [ -n "$helpers" ] || fail 'found no helper process'
    on 1 "kill -STOP $daemon"
    eventually on 1 "systemctl -q is-active meshd; test \$(systemctl show -P MainPID meshd) != $daemon"
    on 1 'journalctl --sync; journalctl -u meshd -q | grep -q "Watchdog timeout"'
    published_port_works
    eventually names_and_egress_work
    [ "$(running_tasks)" = "$before" ] || fail 'the watchdog replaced tasks'
    [ "$(on 1 "$list_helpers")" = "$helpers" ] || fail 'the watchdog replaced helper processes'
}

host_settings_are_repaired() {
    on_both 'sysctl -q -w net.ipv4.ip_forward=1; sysctl -q -w net.ipv4.ip_forward=0
        networkctl reconfigure $(ls /sys/class/net | grep ^en)'
    eventually names_and_egress_work
    eventually published_port_works
}

# As in Docker, a task can swap as much as its memory limit. 200 MB exceeds both limits together.
memory_limit_covers_swap() {
    on_both 'fallocate -l 512M /swap; chmod 600 /swap; mkswap -q /swap; swapon /swap'
    on 1 'meshctl service create -d -q --name hungry --mode global --limit-memory 32M --restart-condition none busybox \
        sh -c "head -c 200000000 /dev/zero | tail -n 1 >/dev/null"' >/dev/null
    eventually on 1 'meshctl service ps --no-trunc hungry | tee /run/tasks; test "$(grep -c "Failed.*137" /run/tasks)" = 2'
    on 1 'meshctl service rm hungry' >/dev/null
}

# Opens only the ports that docs/getting-started/requirements.md lists.
cluster_works_with_ufw() {
    on_both 'for port in 2377/tcp 4789/udp 7946/udp; do ufw allow $port; done; ufw --force enable' >/dev/null
    published_port_works
    names_and_egress_work
    eventually on 1 'meshctl doctor | grep "a firewall may block the gateway"'
    on_both 'ufw allow 80/tcp; ufw allow 443/tcp' >/dev/null
    eventually on 1 'meshctl doctor'
}

power_off_stops_tasks_gracefully() {
    local n
    for n in 2 1; do
        on "$n" 'systemd-run -q --on-active=1 systemctl poweroff'
        wait_for_power_off "$n"
        [ "$(debugfs -R 'cat /srv/shell/stopped' "$scratch/$n/disk" 2>/dev/null)" = graceful ] ||
            fail "the task on node$n did not get its stop signal and grace period"
        ! grep -aE 'Waiting for process|Failed unmounting|timed out\. Killing' "$scratch/$n/console" ||
            fail "node$n did not shut down cleanly"
    done
}

cluster_returns_after_reboot() {
    boot_both
    eventually published_port_works
    eventually names_and_egress_work
    eventually all_replicas_run
}

all_replicas_run() {
    on 1 'meshctl service ls | tee /run/services; test "$(grep -cE " (3/3|2/2) " /run/services)" = 3'
}

# The far end of the tunnel is a network namespace on node1.
tasks_reach_hosts_behind_wireguard() {
    on 1 'cd /run; umask 077; wg genkey >near.key; wg genkey >far.key
        ip netns add far
        ip link add wg0 type wireguard
        ip link add wg1 type wireguard
        wg set wg0 listen-port 51820 private-key near.key \
            peer "$(wg pubkey <far.key)" allowed-ips 100.64.0.2/32 endpoint 127.0.0.1:51821
        wg set wg1 listen-port 51821 private-key far.key \
            peer "$(wg pubkey <near.key)" allowed-ips 100.64.0.1/32 endpoint 127.0.0.1:51820
        ip link set wg1 netns far
        ip address add 100.64.0.1/24 dev wg0
        ip link set wg0 up
        ip -n far address add 100.64.0.2/24 dev wg1
        ip -n far link set wg1 up
        ip netns exec far busybox httpd -p 80 -h /usr/bin'
    eventually on 1 'meshctl exec shell.node1 wget -qO- -T 20 http://100.64.0.2/busybox | cmp - /usr/bin/busybox'
    eventually on 1 'ip netns exec far curl -fsS -m 20 -H "Connection: close" "http://100.64.0.1:8080/?request=[1-9]" |
        grep -c client=100.64.0.2: | grep -x 9'
    on 1 'ip link delete wg0'
}

cluster_survives_clock_steps() {
    local task
    # The step is longer than the timeout of `eventually`, so a timer that follows the wall clock fails the test.
    on 1 'date -s "-30 minutes"' >/dev/null
    task=$(on 2 'docker kill $(docker ps -q --filter name=^api.)')
    eventually on 2 "docker ps -q --filter name=^api. | grep -v $task"
    # The certificates are due for renewal after 80 days.
    on_both 'date -s "+80 days"; systemctl restart meshd' >/dev/null
    eventually on 1 'meshctl service scale --detach web=3'
    eventually all_replicas_run
    on_both 'date -s "-80 days"; systemctl restart meshd' >/dev/null
    eventually on 1 'timeout 120 meshctl service update --quiet --force api'
    eventually names_and_egress_work
}

worker_follows_new_address() {
    on 2 'sed -i s/192.0.2.12/192.0.2.22/ /etc/systemd/network/10-uplink.network; networkctl reload'
    eventually on 1 'meshctl node inspect --format "{{.Status.State}} {{.Status.Addr}}" node2 | grep -x "ready 192.0.2.22"'
    eventually names_and_egress_work
    eventually curl -fsS -m 30 --noproxy '*' http://192.0.2.22:8080/
}

permanent_error_is_not_restarted() {
    on 2 'echo MESHD_XDP=invalid >/etc/default/meshd
        ! systemctl restart meshd 2>/dev/null || exit
        test "$(systemctl show -P SubState meshd)" = failed
        journalctl --sync
        journalctl -u meshd --priority err | grep -q invalid'
}
