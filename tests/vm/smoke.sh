# Starts meshd on Debian 13's kernel, and exchanges IPv4 and IPv6 traffic with a task from outside. Then checks
# the verifier's budget, and steps the clock, which the lab cannot do because it shares the host's clock.

fetch() { :; }

run() {
    boot_minimal 1 minimal kernel-stable "$1/meshd" "$1/meshctl"
    start_meshd 1
    on 1 'ip address add 2001:db8::11/64 dev eth0'
    on 1 'meshctl swarm init --ipv6 on --dispatcher-heartbeat 60s >/dev/null'
    step 'created a cluster'
    on 1 '! meshctl image pull registry.invalid/app:1 2>/dev/null && kill -0 $(cat /run/meshd.pid) && meshctl node ls' >/dev/null
    step 'survived a name lookup'
    on 1 'meshctl service create --detach --quiet --no-healthcheck --name web -p 8080:80 mesh/whoami:1'
    eventually client_address_is_preserved
    step 'served a request'
    eventually ipv6_client_is '[2001:db8::200]:'
    on 1 'meshctl service update --detach --label-add mesh.translate-ipv6=on web >/dev/null'
    eventually ipv6_client_is 25
    step 'served IPv6 requests, with and without translation'
    check_verifier_budget
    # The step is longer than the timeout of `eventually`, so a timer that follows the wall clock fails the test.
    on 1 'date -s "@$(($(date +%s) - 1800))" >/dev/null; kill -KILL $(pidof whoami)'
    eventually client_address_is_preserved
    step 'replaced a task after the clock stepped back'
}

# Applies the limit of the packet tests to the tc programs (type 3) that meshd has loaded. This kernel's verifier
# processes several times as many instructions as a recent one.
check_verifier_budget() {
    local limit largest
    limit=$(sed -n 's/^const VERIFIED_LIMIT: u32 = \(.*\);/\1/p' "$here/../packet/load.rs" | tr -d _)
    largest=$(on 1 'cat /proc/$(cat /run/meshd.pid)/fdinfo/* || true' |
        awk '$1 == "prog_type:" { type = $2 } $1 == "verified_insns:" && type == 3 { print $2 }' | sort -n | tail -n 1)
    step "the largest program needs ${largest:?meshd has no tc programs} of ${limit:?} verified instructions"
    [ "$largest" -lt "$limit" ] || fail 'an eBPF program exceeds VERIFIED_LIMIT in tests/packet/load.rs'
}

client_address_is_preserved() { [[ $(curl -fsS -m 10 --noproxy '*' http://192.0.2.11:8080/) == *client=192.0.2.200:* ]]; }

# Usage: ipv6_client_is PREFIX
ipv6_client_is() { [[ $(curl -fsS -m 10 --noproxy '*' 'http://[2001:db8::11]:8080/') == *"client=$1"* ]]; }
