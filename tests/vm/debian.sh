# Downloads QEMU, kernels and root file systems from Debian 13 into a cache. Nothing is installed on the host.
# Delete the cache to fetch newer package versions.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/mesh/vm
mirror=${MESH_DEBIAN_MIRROR:-http://deb.debian.org/debian}
keyring=/usr/share/keyrings/debian-archive-keyring.gpg

# Usage: cached NAME FUNCTION ARGUMENTS...
# Creates $cache/NAME by running FUNCTION in an empty directory, unless the same function and arguments have already
# created it. A failed run leaves no entry.
cached() {
    local entry=$cache/$1 recipe
    recipe=$(declare -f "$2" && echo "${@:3}")
    [ ! -e "$entry" ] || [ "$(cat "$entry.recipe" 2>/dev/null)" != "$recipe" ] || return 0
    "$may_download" || fail "$entry is missing or outdated; run '.ci/setup vm $suite'"
    echo "vm: fetching $1" >&2
    rm -rf --one-file-system "$entry" "$entry.new"
    mkdir -p "$entry.new"
    (cd "$entry.new" && "${@:2}")
    mv -T "$entry.new" "$entry"
    echo "$recipe" >"$entry.recipe"
}

# Usage: debian apt-get|apt-cache ARGUMENTS...
# Runs apt with the package lists of Debian 13 and its backports, as if no package were installed.
debian() {
    local state=$scratch/apt
    local options=(-o "Dir::State=$state" -o Dir::State::status=/dev/null -o "Dir::Cache=$state"
        -o "Dir::Etc::sourcelist=$state/sources.list" -o "Dir::Etc::sourceparts=$state/empty"
        -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3)
    if [ ! -e "$state" ]; then
        mkdir -p "$state"/{lists/partial,empty}
        printf "deb [arch=amd64 signed-by=$keyring] %s %s main\n" \
            "$mirror" trixie "$mirror" trixie-backports >"$state/sources.list"
        apt-get "${options[@]}" -qq update --error-on=any >&2
    fi
    "$1" "${options[@]}" "${@:2}"
}

# Unpacks the given packages into the current directory, without their dependencies.
unpack() {
    local package
    debian apt-get -qq download "$@"
    mkdir -p usr/{bin,sbin,lib,lib64}
    ln -s usr/{bin,sbin,lib,lib64} .
    for package in *.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink --exclude=./usr/share/{doc,locale,man}
    done
    rm ./*.deb
}

unpack_with_dependencies() {
    local packages
    packages=$(debian apt-get -s install --no-install-recommends "$@" | awk '$1 == "Inst" { print $2 }')
    unpack $packages
}

# Usage: tool NAME ARGUMENTS...
# Runs a program from $cache/tools with Debian 13's libraries, and replaces the current shell with it.
tool() {
    local libraries=$cache/tools/usr/lib/x86_64-linux-gnu
    QEMU_MODULE_DIR=$libraries/qemu exec "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" \
        "$cache/tools/$1" "${@:2}"
}

# Prints the newest release of each kernel series, such as 6.12.117+deb13-cloud-amd64, from the oldest series to the
# newest. The first line is Debian 13's own kernel, and the others are backports.
# Skips a release whose separate modules package has been removed from the archive.
kernel_releases() {
    local release
    debian apt-cache pkgnames linux- >"$scratch/packages"
    for release in $(sed -n 's/^linux-image-\([0-9.]*+deb13[0-9.]*-cloud-amd64\)$/\1/p' "$scratch/packages"); do
        if grep -qxF "linux-modules-$release" "$scratch/packages" ||
            ! grep -qxF "linux-binary-$release" "$scratch/packages"; then
            echo "$release"
        fi
    done | sort -rV | awk -F. '!seen[$1, $2]++' | sort -V
}

# Unpacks the kernel with the given release as ./vmlinuz, and its modules into ./usr/lib/modules.
unpack_kernel() {
    local parts
    # Since Linux 6.19, Debian ships the image and the modules in separate packages.
    parts=$(debian apt-cache depends "linux-image-$1" | awk '$2 ~ /^linux-(base|binary|modules)-[0-9]/ { print $2 }')
    unpack "linux-image-$1" $parts
    cp "$(find . -name 'vmlinuz*' -type f -print -quit)" vmlinuz
    (tool usr/sbin/depmod -b . "$1")
}

unpack_stable_kernel() {
    local releases
    releases=$(kernel_releases)
    unpack_kernel "${releases%%$'\n'*}"
}

# Unpacks Debian 13's kernel for physical machines, which has the drivers that the cloud kernel lacks. Also creates
# ./initrd, which loads the modules for the emulated devices and the root file system.
unpack_generic_kernel() {
    local release module number=100
    release=$(kernel_releases | sed -n '1s/-cloud//p')
    unpack_kernel "$release"
    install -D "$here/guest/initramfs" initramfs/init
    cp "$cache/minimal/usr/bin/busybox" initramfs
    for module in $(tool usr/sbin/modprobe -d . -S "$release" --show-depends -a ext4 igb nvme |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
        number=$((number + 1))
        initramfs/busybox xzcat "$module" >"initramfs/$number.ko"
    done
    (cd initramfs && find . | ./busybox cpio -o -H newc >../initrd)
}

# Creates root.tar, a Debian 13 system with systemd, the NSS modules of the cloud images and the given comma-separated
# packages.
bootstrap() {
    TMPDIR=$scratch mmdebstrap --quiet --variant=apt --keyring="$keyring" --dpkgopt=force-unsafe-io \
        --include="systemd-sysv,systemd-resolved,udev,dbus,kmod,iproute2,procps,linux-sysctl-defaults,$1" \
        --include=libnss-myhostname,libnss-resolve,libnss-systemd trixie root.tar "$mirror"
}

# Fetches QEMU, Debian 13's kernel and a minimal root file system.
fetch_basics() {
    cached tools unpack_with_dependencies qemu-system-x86 kmod
    cached kernel-stable unpack_stable_kernel
    cached minimal unpack_with_dependencies busybox-static ethtool iproute2 kmod runc
    cached nss-modules unpack libcap2 libnss-myhostname libnss-resolve
}

# Fetches a Debian 13 system with systemd, Docker, ufw and an SSH server.
fetch_debian() {
    cached debian-13 bootstrap \
        busybox-static,ca-certificates,curl,docker-cli,docker.io,openssh-client,openssh-server,runc,sudo,ufw,wireguard-tools
}

# Fetches a root file system with the tools of the packet and namespace tests. BusyBox's shell would run its own `ip`.
fetch_test_root() {
    cached test-root unpack_with_dependencies busybox-static dash ethtool iproute2 kmod nftables python3
}
