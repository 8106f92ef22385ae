//! Compiles the eBPF programs. Both `build.rs` and the packet tests use this module. The tests compile deliberately
//! altered copies of the programs.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Rust target for little-endian BPF.
const TARGET: &str = "bpfel-unknown-none";

/// Returns the error message for a missing tool. It gives the full path of the setup script, because `cargo install`
/// keeps the sources in a directory that the user does not know.
fn missing(tool: &str) -> String {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap_or(Path::new("."));
    format!(
        "the eBPF programs need {tool}. On Debian, run {}/.ci/setup. Elsewhere, run `rustup toolchain install nightly \
         --component rust-src`, and put bpf-linker on PATH (https://github.com/aya-rs/bpf-linker#installation)",
        sources.display()
    )
}

/// Compiles the cargo project in `programs` into `target_dir` and returns the path of the object file.
///
/// Fails with a one-line hint if a tool is missing, or with the compiler's output if the build fails.
pub fn compile(programs: &Path, target_dir: &Path) -> Result<PathBuf, String> {
    let variable = |name: &str| std::env::var_os(name);
    let linker = linker(variable)?;
    let mut cargo = cargo(&tool_cache(variable))?;
    cargo
        .current_dir(programs)
        .args([
            "build",
            "--release",
            "--locked",
            "--quiet",
            "--target",
            TARGET,
            "--target-dir",
        ])
        .arg(target_dir)
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags(&linker))
        .stdin(Stdio::null());
    let output = cargo
        .output()
        .map_err(|error| format!("cannot run cargo for eBPF: {error}"))?;
    if !output.status.success() {
        return Err(format!(
            "cannot build the eBPF programs:\n{}",
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    Ok(target_dir.join(TARGET).join("release/mesh"))
}

/// Returns the `CARGO_ENCODED_RUSTFLAGS` that link with `linker` and emit the BTF that aya needs.
fn rustflags(linker: &Path) -> OsString {
    let mut flags = OsString::from("-Clinker=");
    flags.push(linker);
    flags.push("\x1f-Cdebuginfo=2\x1f-Clink-arg=--btf");
    // Without this flag, LLVM calls `memset` to zero a struct, and the call frame costs 32 bytes of the BPF stack.
    flags.push("\x1f-Clink-arg=--disable-expand-memcpy-in-order");
    flags
}

/// Returns a cargo command whose compiler can build for BPF.
fn cargo(cache: &Path) -> Result<Command, String> {
    // Prefer Debian's Rust compiler, which has a prebuilt `core` for BPF. It is either installed in `/usr` or unpacked
    // into the `cache` directory by `.ci/setup`.
    let debian = [cache.join("rust"), PathBuf::from("/usr")]
        .into_iter()
        .find(|prefix| prefix.join("bin/rustc").exists() && prefix.join("lib/rustlib").join(TARGET).exists());
    let mut command = Command::new(if debian.is_some() { env!("CARGO") } else { "rustup" });
    // Remove the environment variables inherited from the parent cargo process. They configure the host build and must
    // not affect the eBPF build.
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_host_build_variable(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    match debian {
        Some(prefix) => command
            .env("RUSTC", prefix.join("bin/rustc"))
            .env("LD_LIBRARY_PATH", prefix.join("lib"))
            .env("RUSTC_BOOTSTRAP", "1"),
        None if has_nightly() => command.args(["run", "nightly", "cargo", "-Zbuild-std=core"]),
        None => return Err(missing("a Rust compiler for BPF")),
    };
    Ok(command)
}

/// Returns whether an environment variable configures the outer (host) build and must be removed for the eBPF build.
/// Returns `false` for `CARGO_HOME`, `RUSTUP_HOME` and cargo's registry and network settings, which the eBPF build
/// needs too.
fn is_host_build_variable(name: &str) -> bool {
    const KEPT: [&str; 5] = [
        "CARGO_HOME",
        "CARGO_NET_",
        "CARGO_HTTP_",
        "CARGO_REGISTR",
        "RUSTUP_HOME",
    ];
    (name.starts_with("CARGO") || name.starts_with("RUST")) && !KEPT.iter().any(|kept| name.starts_with(kept))
}

/// Returns whether rustup has a nightly toolchain with rust-src, from which cargo builds `core`.
fn has_nightly() -> bool {
    let output = Command::new("rustup")
        .args(["run", "nightly", "rustc", "--print", "sysroot"])
        .output();
    output.is_ok_and(|output| {
        let sysroot = String::from_utf8_lossy(&output.stdout);
        output.status.success()
            && Path::new(sysroot.trim())
                .join("lib/rustlib/src/rust/library")
                .is_dir()
    })
}

/// Returns the directory into which `.ci/setup` installs tools. `variable` looks up an environment variable by name.
fn tool_cache(variable: impl Fn(&str) -> Option<OsString>) -> PathBuf {
    let default = || Path::new(&variable("HOME").unwrap_or_default()).join(".cache");
    variable("XDG_CACHE_HOME")
        .filter(|path| !path.is_empty())
        .map_or_else(default, PathBuf::from)
        .join("mesh/tools")
}

/// Returns the path of `bpf-linker`. Uses `$BPF_LINKER` if it is set, and otherwise searches `PATH` and the directory
/// into which `.ci/setup` installs tools. `variable` looks up an environment variable by name.
pub fn linker(variable: impl Fn(&str) -> Option<OsString>) -> Result<PathBuf, String> {
    if let Some(path) = variable("BPF_LINKER") {
        return Ok(path.into());
    }
    std::env::split_paths(&variable("PATH").unwrap_or_default())
        .chain([tool_cache(variable).join("bin")])
        .map(|folder| folder.join("bpf-linker"))
        .find(|file| file.is_file())
        .ok_or_else(|| missing("bpf-linker"))
}
