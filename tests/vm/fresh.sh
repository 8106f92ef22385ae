# Runs the README's quick start against two fresh Debian 13 machines, which have the cloud images' name resolution, an
# SSH server and no container runtime. The test has only SSH access. sudo needs a password on node2.
#
# This script is the laptop, and plays the rest of the internet at 192.0.2.200: a DNS server, a Debian mirror, Docker
# Hub with an image `nginx` that is really BusyBox's web server, and Pebble in place of Let's Encrypt.

password=correct-horse

fetch() {
    fetch_debian
    cached runc-mirror create_mirror
}

# Creates a flat apt repository with runc.
create_mirror() {
    debian apt-get -qq download runc
    debian apt-cache show --no-all-versions runc | sed "s|^Filename: .*|Filename: ./$(echo *.deb)|" >Packages
}

run() {
    local package
    package=$(realpath "$1")
    laptop=$scratch/laptop
    mkdir -p "$laptop"/{bin,internet}
    dpkg-deb -x "$package" "$scratch/package"
    cp "$scratch/package/usr/bin/meshctl" "$laptop/bin"
    cp "$package" "$laptop"
    # The README's commands find the package in the current directory.
    cd "$laptop"
    export PATH=$laptop/bin:$PATH DOCKER_CONFIG=$laptop/docker no_proxy='*'
    unset MESH_HOST MESH_CONTEXT
    create_keys
    boot_fresh_machines
    trap '[ $? -eq 0 ] || { tail -n 15 "$laptop"/internet/*.log; TIMEOUT=60 on 1 "journalctl -n 40 -u meshd"; }' EXIT
    (cd internet && start_internet)
    local check
    for check in missing_runc_is_refused quick_start_works both_nodes_serve node_add_is_repeatable; do
        step "$check"
        "$check"
    done
}

# Creates the SSH key, and a CA with a certificate for the servers.
create_keys() {
    ssh-keygen -q -t ed25519 -N '' -f key
    # The first timeout wins. An emulated machine on a busy host can take longer than meshctl's 30 seconds.
    printf '#!/bin/sh\nexec %s -oConnectTimeout=600 -F %s/ssh_config "$@"\n' "$(command -v ssh)" "$laptop" >bin/ssh
    chmod +x bin/ssh
    hash -r
    printf '%s\n' "IdentityFile $laptop/key" "UserKnownHostsFile $laptop/known_hosts" 'StrictHostKeyChecking no' \
        'BatchMode yes' 'LogLevel ERROR' >ssh_config
    local request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2)
    "${request[@]}" -subj /CN=root -keyout internet/root.key -out internet/root.pem 2>/dev/null
    "${request[@]}" -subj /CN=server -keyout internet/server.key -out internet/server.pem \
        -CA internet/root.pem -CAkey internet/root.key -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=DNS:registry-1.docker.io,DNS:acme.test,IP:192.0.2.200 2>/dev/null
}

boot_fresh_machines() {
    local root=$scratch/root n
    mkdir "$root"
    tar -x -C "$root" -f "$cache/debian-13/root.tar"
    SYSTEMD_OFFLINE=1 chroot "$root" dpkg --purge docker.io docker-cli containerd runc >/dev/null 2>&1
    chroot "$root" useradd --create-home --shell /bin/bash --groups sudo \
        --password "$(openssl passwd -6 "$password")" admin
    install -D -m 644 key.pub "$root/home/admin/.ssh/authorized_keys"
    cp internet/root.pem "$root/usr/local/share/ca-certificates/test.crt"
    cat internet/root.pem >>"$root/etc/ssl/certs/ca-certificates.crt"
    rm -f "$root"/etc/apt/apt.conf.d/*prox*
    echo 'deb [trusted=yes] http://mirror.test:8000/ ./' >"$root/etc/apt/sources.list"
    ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
    for n in 2 1; do
        [ "$n" = 2 ] || echo 'admin ALL=(ALL) NOPASSWD:ALL' >"$root/etc/sudoers.d/90-cloud-init-users"
        configure_debian "$n" "$root"
        echo DNS=192.0.2.200 >>"$root/etc/systemd/network/10-uplink.network"
        create_disk "$n" "$root" kernel-stable
        power_on "$n"
    done
    rm -r "$root"
    for n in 1 2; do
        wait_for_boot "$n"
        eventually ssh "admin@192.0.2.1$n" '! command -v runc meshd && grep "myhostname resolve" /etc/nsswitch.conf'
    done
}

start_internet() {
    pebble-challtestsrv -dns01 192.0.2.200:53 -defaultIPv4 192.0.2.200 -defaultIPv6 '' -http01 '' -https01 '' \
        -tlsalpn01 '' &>dns.log &
    eventually curl -fsS -d '{"host": "web.example.com", "addresses": ["192.0.2.11", "192.0.2.12"]}' \
        http://192.0.2.200:8055/add-a
    echo '{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80,
        "certificate": "server.pem", "privateKey": "server.key"}}' >pebble.json
    PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json -dnsserver 192.0.2.200:53 &>pebble.log &
    eventually curl -fsS --cacert root.pem -o issuer.pem https://192.0.2.200:15000/roots/0
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: '$PWD/registry'}},
        http: {addr: ':443', tls: {certificate: server.pem, key: server.key}}}" >registry.yaml
    docker-registry serve registry.yaml &>registry.log &
    eventually curl -fsS --cacert root.pem https://192.0.2.200/v2/
    push_image
    # The mirror is empty at first.
    mkdir mirror
    "$cache/minimal/usr/bin/busybox" httpd -f -p 8000 -h mirror &>mirror.log &
}

# Usage: push_blob FILE MEDIA_TYPE
# Uploads FILE to the registry, and prints its descriptor.
push_blob() {
    local digest location
    digest=sha256:$(sha256sum "$1" | cut -d' ' -f1)
    location=$(curl -fsS --cacert root.pem -X POST -w '%header{location}' "$repository/blobs/uploads/")
    curl -fsS --cacert root.pem -T "$1" "$location&digest=$digest"
    echo "{\"mediaType\": \"application/vnd.oci.image.$2\", \"digest\": \"$digest\", \"size\": $(stat -c %s "$1")}"
}

push_image() {
    local repository=https://192.0.2.200/v2/library/nginx type=application/vnd.oci.image.manifest.v1+json
    install -D -t image "$cache/minimal/usr/bin/busybox"
    echo 'from the registry' >image/index.html
    tar -c -f layer.tar -C image .
    gzip -k layer.tar
    echo '{"architecture": "amd64", "os": "linux", "config": {"Cmd": ["/busybox", "httpd", "-f", "-h", "/"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:'"$(sha256sum layer.tar | cut -d' ' -f1)"'"]}}' >config.json
    echo "{\"schemaVersion\": 2, \"mediaType\": \"$type\", \"config\": $(push_blob config.json config.v1+json),
        \"layers\": [$(push_blob layer.tar.gz layer.v1.tar+gzip)]}" >manifest.json
    curl -fsS --cacert root.pem -T manifest.json -H "Content-Type: $type" "$repository/manifests/latest"
}

# apt cannot get runc from the empty mirror.
missing_runc_is_refused() {
    local state='dpkg --get-selections; ls -A /var/lib/apt/lists /var/lib /etc /usr/bin' before output
    before=$(ssh admin@192.0.2.11 "$state")
    ! output=$(meshctl node add --init ssh://admin@192.0.2.11 2>&1) || fail 'a machine without runc was accepted'
    echo "$output"
    [[ $output == *'FAILED: the OCI runtime runc is not installed'* ]] || fail 'the reason is missing'
    [ "$(ssh admin@192.0.2.11 "$state")" = "$before" ] || fail 'the machine has changed'
    cp "$cache"/runc-mirror/* internet/mirror
}

# Only Pebble's address and a timeout for slow emulation are added to the README's commands.
quick_start_works() {
    local prompt command
    console_commands README.md 'Quick start on real machines' >"$scratch/commands"
    while read -r prompt command <&3; do
        step "$prompt\$ $command"
        case "$prompt $command" in
        laptop*--init*) $command --acme-directory https://acme.test:14000/dir --dispatcher-heartbeat 60s </dev/null ;;
        laptop*'node add'*) $command <<<"$password" ;;
        laptop*) timeout 600 $command </dev/null ;;
        client*https:*) eventually $command --resolve web.example.com:443:192.0.2.12 --cacert internet/issuer.pem ;;
        client*) $command | grep 'from the registry' ;;
        *) fail "unknown prompt in the README: $prompt" ;;
        esac
    done 3<"$scratch/commands"
}

both_nodes_serve() {
    local n nodes
    nodes=$(meshctl service ps --filter desired-state=running --format '{{.Node}}' web | sort -u | xargs)
    [ "$nodes" = 'node1 node2' ] || fail "tasks run only on $nodes"
    for n in 1 2; do
        curl -fsS "http://192.0.2.1$n:8080/" | grep 'from the registry'
        eventually curl -fsS --resolve "web.example.com:443:192.0.2.1$n" --cacert internet/issuer.pem \
            https://web.example.com/
    done
}

node_add_is_repeatable() {
    local before output
    before=$(meshctl node ls -q)
    ! output=$(meshctl node add ssh://admin@192.0.2.12 2>&1 <<<wrong) || fail 'a wrong password was accepted'
    [[ $output == *'cannot use sudo'* ]] || fail "$output"
    meshctl node add ssh://admin@192.0.2.12 <<<"$password"
    [ "$(meshctl node ls -q)" = "$before" ] || fail 'the nodes have changed'
    eventually ssh admin@192.0.2.12 '! ls -d /var/tmp/mesh-add.*'
}
