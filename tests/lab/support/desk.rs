//! Runs an administrator's scripts, and describes the backup repository that they use.

use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mesh_lab::layout::CLIENT_ADDRESS;
use mesh_tests::KillOnDrop;
use tempfile::TempDir;

use crate::support::harness::{CmdOutput, Lab};

pub const PASSWORD: &str = "hippocrepiform-password";
pub const S3_SECRET: &str = "hippocrepiform-s3-secret";

/// An administrator's directory, which has the file `backup.env`.
pub struct Desk<'a> {
    pub lab: &'a Lab,
    pub dir: TempDir,
}

impl<'a> Desk<'a> {
    pub fn new(lab: &'a Lab) -> Self {
        let dir = TempDir::new().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        Self { lab, dir }
    }

    pub fn write_env(&self, location: &str, more: &str) {
        let text = format!("RESTIC_REPOSITORY={location}\nRESTIC_PASSWORD={PASSWORD}\n{more}");
        fs::write(self.dir.path().join("backup.env"), text).unwrap();
    }

    /// Describes a repository in the subdirectory `repository`.
    pub fn with_directory(lab: &'a Lab) -> Self {
        let desk = Self::new(lab);
        desk.write_env(&format!("{}/repository", desk.dir.path().display()), "");
        desk.on(1, "install -d -o 65527 repository").ok();
        desk
    }

    /// Describes a repository on the server that [`Self::start_s3`] starts.
    pub fn with_s3(lab: &'a Lab) -> Self {
        let desk = Self::new(lab);
        let credentials = format!("AWS_ACCESS_KEY_ID=mesh\nAWS_SECRET_ACCESS_KEY={S3_SECRET}\n");
        desk.write_env(
            &format!("s3:http://{CLIENT_ADDRESS}:8333/backups/shop"),
            &credentials,
        );
        desk
    }

    /// Runs a server on the lab's client until it accepts connections on `port`.
    pub fn serve(&self, command: &mut Command, port: u16) -> KillOnDrop {
        let log = || {
            File::options()
                .create(true)
                .append(true)
                .open(self.dir.path().join("server.log"))
                .unwrap()
        };
        command.current_dir(&self.dir).stdout(log()).stderr(log());
        let server = KillOnDrop(self.lab.client(|| command.spawn()).unwrap());
        self.lab.wait("the server", || {
            self.lab
                .client(|| TcpStream::connect((CLIENT_ADDRESS, port)).ok())
        });
        server
    }

    /// Starts the S3 server `weed`.
    pub fn start_s3(&self) -> KillOnDrop {
        // Its components meet at fixed socket paths in /tmp, where they would reach another test's server.
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-ec",
            r#"mount --bind . /tmp; cd /tmp; exec weed "$@""#,
            "weed",
        ]);
        command.args([
            "server",
            "-s3",
            "-dir=.",
            "-volume.max=100",
            "-master.volumeSizeLimitMB=1024",
        ]);
        command.arg(format!("-ip={CLIENT_ADDRESS}"));
        self.serve(
            command.envs([
                ("AWS_ACCESS_KEY_ID", "mesh"),
                ("AWS_SECRET_ACCESS_KEY", S3_SECRET),
            ]),
            8333,
        )
    }

    /// Runs `script` against `node`. The script's function `restic` opens the repository.
    pub fn on(&self, node: u8, script: &str) -> CmdOutput {
        let restic = "restic() (set -a; . ./backup.env; meshctl lab exec client -- restic --no-cache \"$@\")";
        let socket = self.lab.socket(node);
        self.lab.shell(
            &self.dir,
            &format!("export MESH_HOST=unix://{}\n{restic}\n{script}", socket.display()),
        )
    }

    /// Asserts that `script` fails on `node` with an error that contains `text`.
    #[track_caller]
    pub fn refuses(&self, node: u8, script: &str, text: &str) {
        let ran = self.on(node, script);
        assert!(ran.code != 0 && ran.stderr.contains(text), "{ran:?}");
        println!("{}", ran.stderr);
    }

    /// Returns the status and the volumes of each backup, newest first.
    pub fn backups(&self, node: u8) -> Vec<String> {
        self.on(node, "meshctl backup ls --format '{{.Status}} {{.Volumes}}'")
            .ok()
            .lines()
            .map(str::to_owned)
            .collect()
    }
}
