# Starts virtual machines with QEMU's software emulation and runs commands in them.
# Machine N has the address 192.0.2.1N. The test script is the client and the gateway, at 192.0.2.200.

# Additional options for the machines that `power_on` starts.
qemu_options=()
# Options that advance a busy machine's clock by 1 ns per instruction, so that slow emulation triggers no timeouts.
instruction_clock=(-icount shift=0)

# Creates the bridge to which all machines are connected.
create_network() {
    ip link set lo up
    ip link add br0 address 52:54:00:00:00:c8 type bridge
    ip address add 192.0.2.200/24 dev br0
    ip address add 2001:db8::200/64 dev br0 nodad
    ip link set br0 up
}

# Usage: create_disk N ROOT KERNEL
# Creates machine N's disk from the directory ROOT, after adding the agent and the modules of the cache entry KERNEL.
create_disk() {
    mkdir -p "$2/usr/lib" "$scratch/$1"
    cp -a "$cache/$3/usr/lib/modules" "$2/usr/lib"
    cp "$cache/$3/vmlinuz" "$scratch/$1"
    install -D -t "$2/usr/local/sbin" "$here/guest/agent"
    mke2fs -q -F -t ext4 -E lazy_itable_init=0 -d "$2" "$scratch/$1/disk" 4G >/dev/null
}

# Usage: configure_name_resolution ROOT
# Sets the `hosts` line of Debian 13's cloud images in ROOT.
configure_name_resolution() {
    local file=$1/etc/nsswitch.conf
    mkdir -p "$1/etc"
    [ ! -e "$file" ] || sed -i '/^hosts:/d' "$file"
    echo 'hosts: files myhostname resolve [!UNAVAIL=return] dns' >>"$file"
}

# Usage: configure_debian N ROOT
# Sets the hostname and address of machine N in the Debian system in ROOT, and enables the agent.
configure_debian() {
    echo "node$1" >"$2/etc/hostname"
    printf '[Match]\nName=en*\n[Network]\nAddress=192.0.2.1%s/24\nGateway=192.0.2.200\n' "$1" \
        >"$2/etc/systemd/network/10-uplink.network"
    configure_name_resolution "$2"
    cp "$here/guest/agent.service" "$2/etc/systemd/system"
    SYSTEMD_OFFLINE=1 SYSTEMD_LOG_LEVEL=err chroot "$2" systemctl -q enable agent systemd-networkd
    # These units take minutes under emulation.
    SYSTEMD_OFFLINE=1 SYSTEMD_LOG_LEVEL=err chroot "$2" systemctl -q mask ldconfig serial-getty@ttyS0 \
        systemd-hwdb-update systemd-journal-catalog-update
}

# Usage: connect N
# Connects machine N to the bridge, and sets `backend` and `nic` to QEMU's options for the tap device and the NIC.
connect() {
    ip link show "tap$1" &>/dev/null || ip tuntap add "tap$1" mode tap vnet_hdr
    ip link set "tap$1" master br0 up
    backend=ifname=tap$1,script=no,downscript=no nic=virtio-net-pci
}

# Usage: power_on N [KERNEL_PARAMETERS...]
# Starts machine N without waiting for it. The disk is an NVMe drive, for which the cloud kernels need no initramfs.
# $CONNECT names a replacement for `connect`.
power_on() {
    local dir=$scratch/$1 share=$cache/tools/usr/share backend nic
    [ -e "$dir/agent.in" ] || mkfifo "$dir"/agent.{in,out}
    "${CONNECT:-connect}" "$1"
    tool usr/bin/qemu-system-x86_64 -L "$share/qemu" -L "$share/seabios" -nodefaults -display none -no-reboot \
        -machine q35 -accel tcg -cpu Westmere -m 3G -kernel "$dir/vmlinuz" \
        -append "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet panic=-1 mitigations=off no_timer_check ${*:2}" \
        -drive "id=disk,file=$dir/disk,format=raw,if=none,cache=unsafe" -device nvme,drive=disk,serial=disk \
        -netdev "tap,id=net,$backend" -device "$nic,netdev=net,mac=52:54:00:00:00:1$1,romfile=" \
        -chardev "file,id=console,path=$dir/console,append=on" -serial chardev:console \
        -chardev "pipe,id=agent,path=$dir/agent" -device virtio-serial-pci -device virtserialport,chardev=agent,nr=1 \
        -device virtio-rng-pci "${qemu_options[@]}" &
    echo $! >"$dir/pid"
}

# Usage: receive N
# Prints the next line from the agent on machine N. Fails if the machine stops or sends nothing for $TIMEOUT seconds.
receive() {
    timeout "${TIMEOUT:-900}" head -n 1 "$scratch/$1/agent.out" | grep . || fail "machine $1 does not respond"
}

wait_for_boot() { [ "$(receive "$1")" = ready ]; }

wait_for_power_off() { timeout 900 tail -s 0.2 --pid "$(<"$scratch/$1/pid")" -f /dev/null; }

# Usage: on N SCRIPT
# Runs SCRIPT with `sh -e` as root on machine N. Prints its standard output and error, and returns its exit status.
on() {
    local reply
    printf '%s\n' "$(base64 -w0 <<<"$2")" 1<>"$scratch/$1/agent.in"
    reply=$(receive "$1") || return
    base64 -d <<<"${reply#* }"
    return "${reply%% *}"
}

# Usage: boot_minimal N ROOT KERNEL PROGRAM...
# Boots machine N without systemd from the cache entries ROOT and KERNEL, with the given programs in /usr/local/bin.
# The directory $scratch/www becomes /www, if it exists.
boot_minimal() {
    local root=$scratch/root
    rm -rf "$root" "$scratch/$1"/{disk,console}
    cp -a "$cache/$2" "$root"
    cp -a "$cache/nss-modules/usr" "$root"
    configure_name_resolution "$root"
    install -D -s -t "$root/usr/local/bin" "${@:4}"
    [ ! -d "$scratch/www" ] || cp -a "$scratch/www" "$root"
    install "$here/guest/init" "$root/init"
    create_disk "$1" "$root" "$3"
    power_on "$1" init=/init init_on_alloc=0 "machine=$1"
    wait_for_boot "$1"
    step "booted Linux $(on "$1" 'uname -r')"
}

# Usage: start_meshd N [OPTIONS...]
# Starts meshd on a machine without systemd, and waits for its API.
start_meshd() {
    on "$1" "rm -f /run/meshd.sock; meshd ${*:2} >/dev/console 2>&1 &"'
        echo $! >/run/meshd.pid
        until [ -S /run/meshd.sock ]; do kill -0 $!; sleep 1; done'
}

# Usage: run_tests KERNEL PROGRAM [ARGUMENTS...]
# Boots machine 1, runs a Rust test program on it, and stops the machine. Adds KERNEL to `failed` if a test fails.
run_tests() {
    local qemu_options=("${instruction_clock[@]}")
    boot_minimal 1 test-root "$1" "$2"
    tail -n 0 -f --pid "$(<"$scratch/1/pid")" "$scratch/1/console" &
    TIMEOUT=14400 on 1 "${2##*/} ${*:3} >/dev/console 2>&1" || failed+=("$1")
    kill "$(<"$scratch/1/pid")"
    wait
}
