# Runs the namespace tests (tests/dataplane) with Debian 13's kernel and tools.

fetch() { fetch_test_root; }

run() {
    local failed=()
    run_tests kernel-stable "$@"
    [ "${#failed[@]}" -eq 0 ] || fail 'the namespace tests failed'
}
