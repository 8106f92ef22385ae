//! The build script of meshd, meshctl and `mesh-libc`. It links their programs statically against glibc.
//!
//! meshd executes itself in containers that have no shared libraries. `.cargo/config.toml` makes every program of the
//! workspace static, but `cargo install --git` ignores that file, and `RUSTFLAGS` overrides it.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, fs};

/// The first glibc that has the NSS services `files` and `dns` built in. Older versions load them from the host.
const GLIBC_MIN: (u32, u32) = (2, 34);

/// The libraries that rustc requests for a dynamic program, each with the archives that replace it.
const LIBRARIES: [(&str, &str); 7] = [
    ("c", "-l:libc.a -l:libgcc_eh.a -l:libgcc.a"),
    ("dl", "-l:libdl.a"),
    ("gcc_s", "-l:libgcc_eh.a -l:libgcc.a"),
    ("m", "-l:libm.a"),
    ("pthread", "-l:libpthread.a"),
    ("rt", "-l:librt.a"),
    ("util", "-l:libutil.a"),
];

fn main() -> ExitCode {
    // Cargo runs a changed script in any case. Without this line, it also runs the script after every other edit.
    println!("cargo::rerun-if-env-changed=RUSTC_LINKER");
    if variable("CARGO_CFG_TARGET_OS") != "linux" || variable("CARGO_CFG_TARGET_ENV") != "gnu" {
        return ExitCode::SUCCESS;
    }
    if let Err(reason) = check_glibc().and_then(|()| link_statically()) {
        println!("cargo::error={reason}");
        return ExitCode::FAILURE;
    }
    // `src/glibc.rs` defines the wrapper, and the tests of the other packages do not link that file.
    let targets = if variable("CARGO_PKG_NAME") == "mesh-libc" {
        ""
    } else {
        "-bins"
    };
    println!("cargo::rustc-link-arg{targets}=-Wl,--wrap=getaddrinfo");
    ExitCode::SUCCESS
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Runs the C compiler that links the programs, and returns its output.
fn compiler(arguments: &[&str]) -> Result<String, String> {
    let program = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let output = Command::new(&program).args(arguments).output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}; install gcc"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Fails unless the target's glibc has a static library, and is at least [`GLIBC_MIN`].
fn check_glibc() -> Result<(), String> {
    if !Path::new(compiler(&["-print-file-name=libc.a"])?.trim()).is_absolute() {
        let remedy = "install libc6-dev (Debian, Ubuntu) or glibc-static (Fedora, RHEL)";
        return Err(format!(
            "mesh is linked statically, but libc.a is missing; {remedy}"
        ));
    }
    let macros = compiler(&["-E", "-dM", "-include", "features.h", "-xc", "/dev/null"])?;
    let major = macro_value(&macros, "__GLIBC__")?;
    let minor = macro_value(&macros, "__GLIBC_MINOR__")?;
    if (major, minor) < GLIBC_MIN {
        return Err(format!(
            "glibc {major}.{minor} cannot resolve names in a static program; build with glibc {}.{} or newer, for \
             example on Debian 12 or Ubuntu 22.04",
            GLIBC_MIN.0, GLIBC_MIN.1
        ));
    }
    Ok(())
}

fn macro_value(macros: &str, name: &str) -> Result<u32, String> {
    let prefix = format!("#define {name} ");
    let value = macros
        .lines()
        .find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
    value.ok_or_else(|| format!("features.h does not define {name}; install the headers of glibc"))
}

/// Makes the programs static, unless rustc already does.
///
/// A build script cannot enable `crt-static`, so rustc still requests shared libraries. The linker finds scripts with
/// their names first, and those scripts name the static archives.
fn link_statically() -> Result<(), String> {
    if variable("CARGO_CFG_TARGET_FEATURE")
        .split(',')
        .any(|feature| feature == "crt-static")
    {
        return Ok(());
    }
    let out = variable("OUT_DIR");
    for (name, archives) in LIBRARIES {
        let script = format!("{out}/lib{name}.so");
        fs::write(&script, format!("GROUP({archives})\n"))
            .map_err(|error| format!("cannot write {script}: {error}"))?;
    }
    println!("cargo::rustc-link-arg=-L{out}");
    println!("cargo::rustc-link-arg=-static-pie");
    Ok(())
}
