# Runs the namespace tests (tests/dataplane) with Debian 13's kernel and tools.

fetch() { fetch_test_root; }

run() {
    local failed=()
    # The run is long, so a failure is printed at once.
    run_tests kernel-stable "$@" --nocapture
    [ "${#failed[@]}" -eq 0 ] || fail 'the namespace tests failed'
}
