//! The libFuzzer program. The environment variable `FUZZ_TARGET` selects one of [`mesh_fuzz::TARGETS`].

#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<mesh_fuzz::Target> = LazyLock::new(|| {
    let wanted = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let found = mesh_fuzz::TARGETS.iter().find(|(name, _)| *name == wanted);
    found
        .expect("FUZZ_TARGET should name a directory in tests/fuzz/corpus")
        .1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    TARGET(data);
});
