# Runs the packet tests on the newest release of each kernel series in Debian 13 and its backports.

fetch() {
    local releases release
    releases=$(kernel_releases)
    for release in $releases; do
        [ $# -eq 1 ] || [[ " ${*:2} " == *" ${release%.*+*} "* ]] || continue
        cached "kernel-$release" unpack_kernel "$release"
        echo "$release" >>"$scratch/releases"
    done
    [ -e "$scratch/releases" ] || fail "Debian has no kernel of the series ${*:2}. It has:"$'\n'"$releases"
}

run() {
    local release failed=()
    cp "$1" "$scratch/packet-tests"
    for release in $(<"$scratch/releases"); do
        boot_minimal "kernel-$release" "$scratch/packet-tests"
        step "booted Linux $(on 1 'uname -r')"
        # The skipped tests need the source tree, and do not depend on the kernel.
        TIMEOUT=3600 on 1 'packet-tests --quiet --skip mutants:: --skip every_drop_reason_has_a_test' ||
            failed+=("$release")
        kill "$(<"$scratch/1/pid")"
        wait
    done
    [ "${#failed[@]}" -eq 0 ] || fail "the packet tests failed on ${failed[*]}"
}
