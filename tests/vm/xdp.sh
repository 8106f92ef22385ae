# Runs native XDP in two real drivers: virtio_net on node1, and Intel's igb on node2. Node N runs the web server behind
# the published port 808N. The client always connects to the other node, which must forward the traffic.

download_bytes=100000000

fetch() { cached kernel-generic unpack_generic_kernel; }

run() {
    local qemu_options=("${instruction_clock[@]}" -initrd "$cache/kernel-generic/initrd")
    mkdir "$scratch/www"
    head -c "$download_bytes" /dev/urandom >"$scratch/www/large"
    head -c 100000 /dev/urandom >"$scratch/www/small"
    CONNECT=connect_virtio boot_minimal 1 minimal kernel-generic "$1/meshd" "$1/meshctl"
    CONNECT=connect_igb boot_minimal 2 minimal kernel-generic "$1/meshd" "$1/meshctl"
    create_cluster
    xdp_forwards_published_port 1 virtio_net
    xdp_forwards_published_port 2 igb
    failed_self_test_falls_back_to_tc
}

# Usage: open_tap NAME VARIABLE
# Creates a tap device on the bridge, and stores its file descriptor in VARIABLE.
open_tap() {
    local fd
    exec {fd}<>/dev/net/tun
    # TUNSETIFF with IFF_TAP | IFF_MULTI_QUEUE | IFF_NO_PI | IFF_VNET_HDR.
    perl -e 'ioctl STDIN, 0x400454ca, $_ = pack "Z16 S x22", $ARGV[0], 0x5102 or die "TUNSETIFF: $!"' "$1" <&"$fd"
    ip link set "$1" master br0 up
    printf -v "$2" %s "$fd"
}

# With one CPU, virtio_net uses the second queue only for XDP_TX. That queue gets its own tap device, so that the test
# can break it. The bridge never sends to that device.
connect_virtio() {
    local first second
    open_tap "tap$1" first
    open_tap xdp-queue second
    ip link set xdp-queue type bridge_slave learning off flood off mcast_flood off bcast_flood off
    backend=fds=$first:$second nic=virtio-net-pci,mq=on,vectors=6
}

connect_igb() {
    connect "$1"
    nic=igb
}

start_node() { start_meshd "$1" --xdp native --metrics-addr 0.0.0.0; }

create_cluster() {
    local n token
    for n in 1 2; do start_node "$n"; done
    token=$(on 1 'meshctl swarm init --dispatcher-heartbeat 60s' | grep -o 'SWMTKN-[^ ]*')
    # The client stops waiting after 20 seconds, but the node keeps joining.
    on 2 "meshctl swarm join --token $token 192.0.2.11:2377 2>&1 | grep -E 'joined a swarm|Timeout was reached'"
    on 1 'tar -c -C /usr/bin busybox | meshctl image import - busybox' >/dev/null
    for n in 1 2; do
        on 1 "meshctl service create --detach --quiet --name web$n --constraint node.hostname==node$n -p 808$n:80 \
            --mount type=bind,src=/www,dst=/www busybox /busybox httpd -f -h /www" >/dev/null
    done
    step 'created a cluster'
}

# Usage: download N FILE
# Downloads FILE through node N from the other node's task, and checks the content.
download() {
    curl -fsS -m 1800 --connect-timeout 30 --noproxy '*' "http://192.0.2.1$1:808$((3 - $1))/$2" |
        cmp - "$scratch/www/$2"
}

send_requests() { for _ in {1..20}; do download "$1" small; done; }

# Prints the number of bytes that node $1 has forwarded with XDP, and in total. Packet counts would overstate XDP's
# share, because GRO merges the packets that reach the tc programs. The XDP counter includes the tunnel headers of
# requests, so it can slightly exceed the total.
forwarded_bytes() {
    # meshd caches a scrape for a second of the machine's clock, in which the machine can serve all requests of a step.
    on "$1" 'sleep 1'
    curl -fsS -m 300 --noproxy '*' "http://192.0.2.1$1:9323/metrics" | grep ^mesh_dataplane_bytes_total |
        awk '/"xdp"/ { xdp = $2 } /"(ingress-out|reply-in)"/ { all += $2 } END { printf "%.0f %.0f\n", xdp, all }'
}

# Usage: expect_bytes CONDITION FUNCTION N [ARGUMENTS...]
# Calls FUNCTION, and checks an arithmetic CONDITION on `xdp` and `all`, the bytes that node N forwarded meanwhile.
expect_bytes() {
    local before after xdp all
    before=($(forwarded_bytes "$3"))
    "${@:2}"
    after=($(forwarded_bytes "$3"))
    xdp=$((after[0] - before[0])) all=$((after[1] - before[1]))
    step "${*:2}: XDP forwarded $xdp of $all bytes"
    ((all > 0 && ($1))) || fail "expected $1"
}

# Usage: xdp_forwards_published_port N DRIVER
xdp_forwards_published_port() {
    step "native XDP in $2"
    eventually download "$1" small
    eventually on "$1" 'meshctl info | grep -F "native (set by --xdp)"'
    # `ip` prints "xdpgeneric" for generic mode.
    on "$1" "ethtool -i eth0 | grep -x 'driver: $2'; /usr/sbin/ip link show eth0 | grep -w xdp" >/dev/null
    # The tc programs handle the first and last packets of each connection, and refresh the caches.
    expect_bytes 'xdp > all / 2' send_requests "$1"
    expect_bytes 'all > download_bytes && xdp > all * 9 / 10' download "$1" large
}

failed_self_test_falls_back_to_tc() {
    step 'disconnecting the XDP_TX queue of node1'
    ip link set xdp-queue nomaster
    # The self-test runs once after meshd starts.
    on 1 'kill $(cat /run/meshd.pid); while kill -0 $(cat /run/meshd.pid) 2>/dev/null; do sleep 1; done'
    start_node 1
    eventually on 1 'meshctl info | grep "off (the self-test failed"'
    on 1 '! /usr/sbin/ip link show eth0 | grep xdp'
    expect_bytes 'xdp == 0' send_requests 1
}
