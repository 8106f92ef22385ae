//! Decides which of restic's variables and extended options a repository may have.
//!
//! restic runs on the managers, so a setting must not select a program or name a path. meshctl reads the files that
//! restic needs, and sends their contents. See <https://restic.readthedocs.io/en/stable/075_scripting.html>.

use super::RepositoryAccess;

/// The variable that names the files with the certificates of a private CA.
pub const CA_CERTIFICATES: &str = "RESTIC_CACERT";
/// The variable that names the file with a client certificate and its key.
pub const CLIENT_CERTIFICATE: &str = "RESTIC_TLS_CLIENT_CERT";
/// The variable that names Google's key file.
pub const GOOGLE_KEY: &str = "GOOGLE_APPLICATION_CREDENTIALS";

/// The variables that apply to every kind of storage.
const GENERAL: [&str; 8] = [
    "RESTIC_COMPRESSION",
    "RESTIC_FEATURES",
    "RESTIC_HTTP_USER_AGENT",
    "RESTIC_IGNORE_CTIME",
    "RESTIC_IGNORE_INODE",
    "RESTIC_KEY_HINT",
    "RESTIC_PACK_SIZE",
    "RESTIC_READ_CONCURRENCY",
];

/// The words by which the variables of restic and of the storage providers' libraries select a program.
const PROGRAM_WORDS: [&str; 3] = ["CLI", "COMMAND", "EXECUTABLES"];
/// The words by which such variables name a path, or a section of a file.
const PATH_WORDS: [&str; 8] = [
    "BUNDLE", "CACERT", "CERT", "CONFIG", "DIR", "FILE", "PATH", "PROFILE",
];

/// The extended options that may be set, apart from `connections`, which every kind of storage has.
const OPTIONS: [&str; 15] = [
    "azure.access-tier",
    "gs.region",
    "local.layout",
    "s3.bucket-lookup",
    "s3.enable-restore",
    "s3.layout",
    "s3.list-objects-v1",
    "s3.region",
    "s3.restore-days",
    "s3.restore-tier",
    "s3.restore-timeout",
    "s3.retries",
    "s3.storage-class",
    "s3.unsafe-anonymous-auth",
    "sftp.layout",
];

/// The way in which a variable reaches restic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passing {
    /// The value belongs in [`RepositoryAccess::variables`].
    Value,
    /// The value is a path on the client, and the file's contents belong in [`RepositoryAccess::files`].
    File,
}

/// The reason why a variable or an option does not reach restic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("it would run a program on the managers; give the credentials themselves instead")]
    Program,
    #[error(
        "it would make restic use the managers' files; remove it, and give credentials as variables, a password file \
         as --password-file, and a CA as {CA_CERTIFICATES}"
    )]
    Path,
    #[error(
        "mesh does not pass it to restic for this kind of repository; remove it, or check that the repository starts \
         with its prefix, such as s3:"
    )]
    Unrelated,
    #[error("its value must consist of letters, digits, '.', '_' and '-'")]
    Value,
}

impl RepositoryAccess {
    /// Returns restic's name for the kind of storage, such as `s3` or `local`.
    fn backend(&self) -> &str {
        match self.location.split_once(':') {
            Some((scheme, _)) if !scheme.starts_with('/') => scheme,
            _ => "local",
        }
    }

    /// Returns how the variable `name` reaches restic for this kind of storage.
    pub fn passing(&self, name: &str) -> Result<Passing, Refused> {
        let prefixes: &[&str] = match self.backend() {
            "s3" => &["AWS_", "MINIO_", "RESTIC_AWS_ASSUME_ROLE_"],
            "b2" => &["B2_"],
            "azure" => &["AZURE_"],
            "gs" => &["GOOGLE_"],
            "swift" => &["OS_", "ST_"],
            "rest" => &["RESTIC_REST_"],
            _ => &[],
        };
        let uses_http = !prefixes.is_empty();
        let is_for_storage = prefixes.iter().any(|prefix| name.starts_with(prefix));
        let has_word = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
        match name {
            CA_CERTIFICATES | CLIENT_CERTIFICATE if uses_http => Ok(Passing::File),
            CA_CERTIFICATES | CLIENT_CERTIFICATE => Err(Refused::Unrelated),
            GOOGLE_KEY if is_for_storage => Ok(Passing::File),
            _ if !is_word(name, "_") || !(is_for_storage || name.starts_with("RESTIC_")) => {
                Err(Refused::Unrelated)
            }
            _ if has_word(&PROGRAM_WORDS) => Err(Refused::Program),
            _ if has_word(&PATH_WORDS) => Err(Refused::Path),
            _ if is_for_storage || GENERAL.contains(&name) => Ok(Passing::Value),
            _ => Err(Refused::Unrelated),
        }
    }

    /// Fails unless the extended option `name` may have `value` for this kind of storage.
    pub fn check_option(&self, name: &str, value: &str) -> Result<(), Refused> {
        match name.split_once('.') {
            Some(("sftp", "command" | "args") | ("rclone", _)) => Err(Refused::Program),
            Some((backend, key))
                if backend == self.backend() && (key == "connections" || OPTIONS.contains(&name)) =>
            {
                // restic splits the argument at commas, so a comma would start another option.
                if is_word(value, "._-") {
                    Ok(())
                } else {
                    Err(Refused::Value)
                }
            }
            _ => Err(Refused::Unrelated),
        }
    }
}

/// Returns whether `text` is not empty, and has only ASCII letters, digits and the characters in `punctuation`.
fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(location: &str) -> RepositoryAccess {
        RepositoryAccess {
            location: location.to_owned(),
            ..RepositoryAccess::default()
        }
    }

    #[test]
    fn variable_passes_unless_it_selects_a_program_or_path() {
        for (location, name, expected) in [
            ("/mnt/a:b", "RESTIC_COMPRESSION", Ok(Passing::Value)),
            ("s3:host/a", "RESTIC_AWS_ASSUME_ROLE_ARN", Ok(Passing::Value)),
            ("azure:a:/", "AZURE_CLIENT_SECRET", Ok(Passing::Value)),
            ("rest:https://host", CA_CERTIFICATES, Ok(Passing::File)),
            ("gs:a:/", GOOGLE_KEY, Ok(Passing::File)),
            ("s3:host/a", GOOGLE_KEY, Err(Refused::Unrelated)),
            ("sftp:host:a", CA_CERTIFICATES, Err(Refused::Unrelated)),
            ("s3:host/a", "RESTIC_HOST", Err(Refused::Unrelated)),
            ("s3:host/a", "LD_PRELOAD", Err(Refused::Unrelated)),
            ("s3:host/a", "AWS_CONFIG_FILE=a", Err(Refused::Unrelated)),
            ("s3:host/a", "RESTIC_PASSWORD_COMMAND", Err(Refused::Program)),
            ("azure:a:/", "AZURE_FORCE_CLI_CREDENTIAL", Err(Refused::Program)),
            (
                "gs:a:/",
                "GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES",
                Err(Refused::Program),
            ),
            ("s3:host/a", "AWS_SHARED_CREDENTIALS_FILE", Err(Refused::Path)),
            ("s3:host/a", "AWS_WEB_IDENTITY_TOKEN_FILE", Err(Refused::Path)),
            ("azure:a:/", "AZURE_CLIENT_CERTIFICATE_PATH", Err(Refused::Path)),
            ("/mnt/a", "RESTIC_CACHE_DIR", Err(Refused::Path)),
        ] {
            assert_eq!(at(location).passing(name), expected, "{name} for {location}");
        }
    }

    #[test]
    fn option_must_be_harmless_and_belong_to_the_storage() {
        for (location, name, value, expected) in [
            ("s3:host/a", "s3.bucket-lookup", "dns", Ok(())),
            ("/mnt/a", "local.connections", "4", Ok(())),
            ("rest:http://host", "s3.region", "eu", Err(Refused::Unrelated)),
            ("sftp:host:a", "sftp.command", "sh", Err(Refused::Program)),
            ("sftp:host:a", "sftp.args", "-v", Err(Refused::Program)),
            (
                "sftp:host:a",
                "sftp.connections",
                "1,sftp.command=sh",
                Err(Refused::Value),
            ),
        ] {
            assert_eq!(at(location).check_option(name, value), expected, "{name}={value}");
        }
    }
}
