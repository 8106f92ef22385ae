//! Builds the eBPF programs from source. `src/bpf/object.rs` embeds the resulting object file.

#[path = "build/ebpf.rs"]
mod ebpf;

use std::path::PathBuf;
use std::process::ExitCode;

fn main() -> ExitCode {
    for path in [
        "build",
        "../ebpf/programs/src",
        "../ebpf/programs/Cargo.toml",
        "../ebpf/programs/Cargo.lock",
        "../ebpf/abi/src",
        "../ebpf/abi/Cargo.toml",
    ] {
        println!("cargo::rerun-if-changed={path}");
    }
    println!("cargo::rerun-if-env-changed=BPF_LINKER");
    match build() {
        Ok(object) => {
            println!("cargo::rustc-env=MESH_EBPF={}", object.display());
            ExitCode::SUCCESS
        }
        Err(reason) => {
            println!("cargo::error={}", reason.replace('\n', " | "));
            ExitCode::FAILURE
        }
    }
}

/// Compiles the eBPF programs, copies the object file to `OUT_DIR` and returns the path of the copy.
fn build() -> Result<PathBuf, String> {
    let variable = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .ok_or_else(|| format!("cargo did not set {name}"))
    };
    let programs = variable("CARGO_MANIFEST_DIR")?.join("../ebpf/programs");
    let out = variable("OUT_DIR")?;
    // Build the eBPF object in `target/TRIPLE/ebpf`, so that all Cargo profiles and clippy share one build.
    // `target/TRIPLE` is five levels above `OUT_DIR`, which is `target/TRIPLE/PROFILE/build/PACKAGE/HASH/out`.
    let target_dir = out.ancestors().nth(5).unwrap_or(&out).join("ebpf");
    let object = out.join("mesh.o");
    std::fs::copy(ebpf::compile(&programs, &target_dir)?, &object)
        .map_err(|error| format!("cannot write {}: {error}", object.display()))?;
    Ok(object)
}
