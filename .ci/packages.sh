# Installs and unpacks Debian packages for .ci/setup. Debian enables and starts a service when its package is
# installed, so such a package is only unpacked into the cache, which runs none of its scripts.

is_installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }
is_available() { [ -n "$(apt-cache show "$1" 2>/dev/null)" ]; }
# Prints the dependency of the package $1 whose name is $2 followed by a version.
dependency_of() { apt-cache depends "$1" 2>/dev/null | sed -n "s/.*Depends: \($2[0-9].*\)/\1/p"; }

updated=''
update_lists() {
    [ -z "$updated" ] && has apt-get || return 0
    updated=1
    # Without capabilities, root can neither become the user _apt nor write to that user's directories.
    if [ "$(id -u)" -eq 0 ] && ! setpriv --reuid _apt true 2>/dev/null; then
        mkdir -p "$cache"/apt/{lists,archives}/partial
        export APT_CONFIG=$cache/apt/config
        printf '%s "%s";\n' APT::Sandbox::User root Dir::Cache "$cache/apt" Dir::State::lists "$cache/apt/lists" >"$APT_CONFIG"
    fi
    as_root apt-get update -q >/dev/null || say "apt-get update failed; using the old package lists"
}

# Usage: need PROGRAM [PACKAGE]
# Selects a package for `install_packages`, unless the machine has the program or the package.
missing=()
need() { has "$1" || is_installed "${2-$1}" || missing+=("${2-$1}"); }

# Usage: unpack DIRECTORY PACKAGE...
# Replaces DIRECTORY with the files of the packages, and prints their dependencies, one on each line.
unpack() (
    rm -rf "$1"
    mkdir -p "$1"
    cd "$1"
    log=$(apt-get download -q "${@:2}" 2>&1) || die "could not download ${*:2}: $log"
    for package in *.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --no-same-owner --no-same-permissions
        dpkg-deb -f "$package" Depends | sed 's/, /\n/g'
    done
    rm ./*.deb
)

# Usage: need_unpacked PROGRAM [PACKAGE...]
# Unpacks the packages unless the machine has the program, and selects their libraries for `install_packages`.
unpacked=()
need_unpacked() {
    ! has "$1" || return 0
    [ $# -gt 1 ] || set -- "$1" "$1"
    has apt-get || { missing+=("${@:2}") && return; }
    say "unpacking ${*:2} into $cache/packages/$1"
    update_lists
    local dependencies dependency
    dependencies=$(unpack "$cache/packages/$1" "${@:2}")
    while read -r dependency; do
        [[ " $* " != *" ${dependency%% *} "* ]] || continue
        [[ $dependency != lib* || $dependency == lib@(js|pam)-* ]] || missing+=("$dependency")
    done <<<"$dependencies"
    unpacked+=("$1")
}

# Links the programs that were unpacked with the program $1 into $cache/bin. The link for $1 marks the work as
# complete, so it is created last.
link_programs() {
    local root=$cache/packages/$1 file main
    mkdir -p "$cache/bin"
    for file in "$root"/{,usr/}{bin,sbin}/*; do
        [ -e "$file" ] || continue
        if [ "${file##*/}" = "$1" ]; then main=$file; else ln -sf "$file" "$cache/bin"; fi
    done
    # LD_LIBRARY_PATH would not work, because buildah executes itself with an empty environment.
    [ "$1" != buildah ] || patchelf --set-rpath "$root/usr/lib/$HOSTTYPE-linux-gnu" "$main"
    if [ -e ".ci/wrappers/$1" ]; then
        main=$root/$1
        cp ".ci/wrappers/$1" "$main"
    fi
    ln -sf "${main:?the unpacked packages do not contain $1}" "$cache/bin"
}

install_packages() {
    local program
    if [ "${#missing[@]}" -gt 0 ]; then
        has apt-get || die "install this distribution's equivalents of these Debian packages: ${missing[*]}"
        say "installing the missing tools and libraries with apt-get"
        update_lists
        # Unlike `install`, `satisfy` keeps an installed version that suffices. needrestart would restart services.
        as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
            apt-get satisfy -q -y --no-remove --no-install-recommends -oAPT::Get::Upgrade-By-Source-Package=false \
            "-oDPkg::Pre-Install-Pkgs::=${PWD@Q}/.ci/reject-services" "${missing[@]}" >/dev/null ||
            die "apt-get could not install $(printf '%s\n' "${missing[@]%% *}" | sort -u | xargs)"
    fi
    for program in "${unpacked[@]}"; do link_programs "$program"; done
}
