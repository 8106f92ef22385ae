//! The Debian package or tarball that `meshctl node add` installs, and the scripts that handle it on the machine.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::CliError;

/// Debian's name, the kernel's name and the ELF machine number of each architecture that mesh is built for.
const ARCHITECTURES: [(&str, &str, &str); 2] = [("amd64", "x86_64", "62"), ("arm64", "aarch64", "183")];

/// The directories in which the command looks for a package. `make dist` writes to the second one.
const DIRECTORIES: [&str; 2] = [".", "target/dist"];

/// Shell code that defines `apt`, which keeps its package lists and downloads in the current directory. A fresh cloud
/// image has no lists, and the machine must not change until all checks have passed. The SSH user removes the
/// directory, and must own its contents.
const APT: &str = r#"trap 'chown -hR --reference=. apt' EXIT
mkdir -p apt/lists/partial apt/archives/partial
export DEBIAN_FRONTEND=noninteractive
apt() {
    apt-get -qy -o Dir::State::Lists="$PWD/apt/lists" -o Dir::Cache="$PWD/apt" -o Acquire::Languages=none \
        -o Acquire::Retries=1 -o Acquire::http::Timeout=15 -o DPkg::Lock::Timeout=300 \
        -o DPkg::Options::=--force-confdef -o DPkg::Options::=--force-confold "$@"
}"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Debian,
    Tarball,
}

impl Format {
    /// Returns the path at which this format installs meshd.
    pub fn meshd(self) -> &'static str {
        match self {
            Self::Debian => "/usr/bin/meshd",
            Self::Tarball => "/usr/local/bin/meshd",
        }
    }

    /// Returns a script that reads the package from standard input and unpacks meshd as `./meshd`. The script prints
    /// the architectures that the package's metadata and the program claim.
    pub fn unpack_script(self) -> String {
        let unpack = match self {
            Self::Debian => {
                "cat >mesh.deb; echo architecture $(dpkg-deb -f mesh.deb Architecture); dpkg-deb -x mesh.deb files"
            }
            Self::Tarball => "cat >mesh.tar; mkdir files; tar -x -f mesh.tar -C files",
        };
        format!(
            "umask 022; {unpack}
            mv files/*/bin/meshd . || {{ echo 'the file is not a package of mesh' >&2; exit 1; }}
            rm -rf files
            echo architecture $(od -An -tu1 -j18 -N1 meshd)"
        )
    }

    /// Returns a script that downloads the package's dependencies, and prints `Inst NAME …` for each of them.
    pub fn download_script(self) -> Option<String> {
        // A machine without a mirror can still install the package if it has the dependencies.
        let script = "apt update >&2 || true
            apt install --no-remove --download-only ./mesh.deb >&2
            apt install --no-remove --simulate ./mesh.deb";
        (self == Self::Debian).then(|| format!("{APT}\n{script}"))
    }

    /// Returns a script that installs the package and starts meshd.
    pub fn install_script(self) -> String {
        let install = match self {
            Self::Debian => format!("{APT}\napt install --no-remove ./mesh.deb >&2"),
            Self::Tarball => "tar -x -f mesh.tar -C /usr/local --strip-components=1 --no-overwrite-dir
                systemctl daemon-reload
                systemctl try-restart meshd"
                .to_owned(),
        };
        format!("{install}\nsystemctl enable --now meshd")
    }
}

/// A package on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    pub path: PathBuf,
    pub format: Format,
    /// Size in bytes.
    pub size: u64,
}

impl Package {
    /// Fails if `path` is not a file with the extension of a package.
    pub fn open(path: &Path) -> Result<Self, CliError> {
        let name = path.display().to_string();
        let format = match path.extension().and_then(|extension| extension.to_str()) {
            Some("deb") => Format::Debian,
            Some("gz" | "tgz" | "tar") => Format::Tarball,
            _ => {
                let reason = "expected a .deb or .tar.gz file from `make dist`";
                return Err(CliError::Usage(format!("invalid --package {name:?}: {reason}")));
            }
        };
        let metadata = fs::metadata(path).map_err(|source| CliError::File { path: name, source })?;
        Ok(Self {
            path: path.to_owned(),
            format,
            size: metadata.len(),
        })
    }

    /// Looks for the package of meshctl's own version, in the first of `formats` that exists.
    pub fn find(formats: &[Format], architecture: &str) -> Option<Self> {
        let names = formats.iter().map(|format| file_name(*format, architecture));
        let mut paths = names.flat_map(|name| DIRECTORIES.map(|dir| Path::new(dir).join(&name)));
        paths.find_map(|path| Self::open(&path).ok())
    }

    /// Fails if the file's name or the output of [`Format::unpack_script`] shows that the package is not for
    /// `architecture`.
    pub fn check_architecture(&self, unpacked: &str, host: &str, architecture: &str) -> Result<(), CliError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let named = name
            .split(['_', '-', '.'])
            .filter(|word| ARCHITECTURES.iter().any(|it| it.0 == *word));
        let found = unpacked
            .lines()
            .filter_map(|line| line.strip_prefix("architecture "));
        match named
            .chain(found.map(debian_architecture))
            .find(|claimed| *claimed != architecture)
        {
            None => Ok(()),
            Some(other) => Err(CliError::Failed(format!(
                "{name} is for the architecture {other}, but {host} is {architecture}, and was not changed; pass {} \
                 with --package",
                file_name(self.format, architecture)
            ))),
        }
    }
}

/// Returns the name that `make dist` gives to the package of meshctl's own version.
pub fn file_name(format: Format, architecture: &str) -> String {
    let version = env!("CARGO_PKG_VERSION");
    match format {
        Format::Debian => format!("mesh_{}-1_{architecture}.deb", version.replacen('-', "~", 1)),
        Format::Tarball => format!("mesh-{version}-linux-{architecture}.tar.gz"),
    }
}

/// Converts the output of `uname -m` or an ELF machine number to Debian's name. Returns other text unchanged.
pub fn debian_architecture(text: &str) -> &str {
    let known = ARCHITECTURES
        .iter()
        .find(|(_, kernel, elf)| [*kernel, *elf].contains(&text));
    known.map_or(text, |(debian, ..)| debian)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_metadata_and_program_must_match_architecture() {
        let check = |name: &str, unpacked| {
            let package = Package {
                path: name.into(),
                format: Format::Debian,
                size: 0,
            };
            package
                .check_architecture(unpacked, "n2", debian_architecture("x86_64"))
                .map_err(|it| it.to_string())
        };
        assert_eq!(
            check(
                "arm64/mesh_1-1_amd64.deb",
                "motd\narchitecture amd64\narchitecture 62\n"
            ),
            Ok(())
        );
        for (name, unpacked) in [
            ("mesh_1-1_arm64.deb", ""),
            ("mesh.deb", "architecture arm64\narchitecture 62"),
            ("mesh_1-1_amd64.deb", "architecture amd64\narchitecture 183"),
        ] {
            let error = check(name, unpacked).unwrap_err();
            assert!(
                error.contains("is for the architecture arm64, but n2 is amd64"),
                "{error}"
            );
        }
    }

    #[test]
    fn package_must_be_existing_deb_or_tarball() {
        assert_eq!(
            Package::open(Path::new("mesh.rpm")).unwrap_err().exit_status(),
            64
        );
        assert!(matches!(
            Package::open(Path::new("/nonexistent.deb")),
            Err(CliError::File { .. })
        ));
    }
}
