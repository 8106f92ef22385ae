# Runs the packet tests on the newest release of each kernel series in Debian 13 and its backports.

save_releases() { kernel_releases >list; }

fetch() {
    local releases release
    fetch_test_root
    # The list is refreshed, because Debian removes old backports from its archive.
    ! "$may_download" || rm -rf "$cache/releases"
    cached releases save_releases
    releases=$(<"$cache/releases/list")
    for release in $releases; do
        [ $# -eq 0 ] || [[ " $* " == *" ${release%.*+*} "* ]] || continue
        cached "kernel-$release" unpack_kernel "$release"
        echo "$release" >>"$scratch/releases"
    done
    [ -e "$scratch/releases" ] || fail "Debian has no kernel of the series $*. It has:"$'\n'"$releases"
}

run() {
    local release failed=()
    for release in $(<"$scratch/releases"); do
        # The skipped tests need the source tree, and do not depend on the kernel.
        run_tests "kernel-$release" "$1" --quiet --skip mutants:: --skip every_drop_reason_has_a_test
    done
    [ "${#failed[@]}" -eq 0 ] || fail "the packet tests failed on ${failed[*]}"
}
