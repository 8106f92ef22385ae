//! The `syslog` and `journald` log drivers, and the cost of logging.

use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use mesh_model::spec::LogDriver;
use mesh_runtime::Runtime;
use nix::mount::{MsFlags, mount};

use crate::support::{Node, TEST_TIMEOUT, on_node, run_to_end, shell};

/// Runs a task that writes one line to stdout and one to stderr, using the log driver `name` with `options`. Returns
/// the two datagrams that the driver sends to the Unix socket at `path`.
async fn datagrams(node: &Node, path: &str, name: &str, options: &[(&str, &str)]) -> [String; 2] {
    let server = UnixDatagram::bind(path).expect("bind");
    server.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
    let mut launch = shell(node, 81, "echo out; echo err >&2").await;
    let options = options
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    launch.options.log_driver = Some(LogDriver {
        name: name.to_owned(),
        options,
    });
    assert_eq!(
        run_to_end(&node.open().await, &launch).await,
        "out\nerr\n",
        "the local copy"
    );
    [(); 2].map(|()| {
        let mut buffer = [0; 1024];
        let length = server.recv(&mut buffer).expect("a datagram");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    })
}

#[test]
fn syslog_driver_sends_priority_and_tag() {
    on_node(async |node| {
        let path = node.dir.join("syslog").display().to_string();
        let address = format!("unixgram://{path}");
        let options = [
            ("syslog-address", address.as_str()),
            ("syslog-facility", "local0"),
            ("tag", "{{.ImageName}}"),
        ];
        let [out, err] = datagrams(node, &path, "syslog", &options).await;
        assert!(
            out.starts_with("<134>") && out.contains(" shell:1[") && out.ends_with("]: out\n"),
            "{out}"
        );
        assert!(err.starts_with("<131>") && err.ends_with("]: err\n"), "{err}");
    });
}

#[test]
fn syslog_host_name_is_resolved_without_privileges() {
    on_node(async |node| {
        let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
        server.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        // Replace the resolver's files in the test's own mount namespace.
        for (name, text) in [("hosts", "127.0.0.1 logs\n"), ("nsswitch.conf", "hosts: files\n")] {
            let (file, target) = (node.dir.join(name), format!("/etc/{name}"));
            fs::write(&file, text).expect("write");
            fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("chmod");
            mount(
                Some(&file),
                target.as_str(),
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )
            .expect("mount");
        }
        let address = format!("udp://logs:{}", server.local_addr().expect("address").port());
        let options = [("syslog-address".to_owned(), address)].into();
        let (mut first, mut second) = (shell(node, 83, "echo out").await, shell(node, 84, "true").await);
        first.options.log_driver = Some(LogDriver {
            name: "syslog".to_owned(),
            options,
        });
        second.options.log_driver.clone_from(&first.options.log_driver);
        let runtime = node.open().await;
        run_to_end(&runtime, &first).await;
        server.recv(&mut [0; 1024]).expect("a datagram");

        fs::set_permissions(node.dir.join("hosts"), Permissions::from_mode(0o600)).expect("chmod");
        runtime.prepare(&second).await.expect("prepare");
        let error = runtime
            .start(&second.id)
            .await
            .expect_err("only root can read the name");
        assert!(error.to_string().contains("cannot resolve logs:"), "{error}");
    });
}

#[test]
fn journald_driver_sends_container_fields() {
    on_node(async |node| {
        // Mount a tmpfs over `/run` to hide the machine's journald socket. This affects only the test's own mount
        // namespace.
        mount(Some("run"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("tmpfs");
        fs::create_dir_all("/run/systemd/journal").expect("directory");
        let [out, err] = datagrams(node, "/run/systemd/journal/socket", "journald", &[("tag", "app")]).await;
        assert!(
            out.contains("\nCONTAINER_NAME=web.1.") && out.contains("\nSYSLOG_IDENTIFIER=app\n"),
            "{out}"
        );
        assert!(out.ends_with("\nPRIORITY=6\nMESSAGE=out\n") && err.ends_with("\nPRIORITY=3\nMESSAGE=err\n"));
    });
}

#[test]
fn logging_of_task_output_is_throttled_by_task_cpu_limit() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = shell(node, 82, "yes").await;
        launch.resources.limits.nano_cpus = 50_000_000;
        runtime.prepare(&launch).await.expect("prepare");
        let started = Instant::now();
        runtime.start(&launch.id).await.expect("start");
        // Measure how much CPU time the shim uses in two seconds. The shim is the helper process that writes the task's
        // log. The test checks only an upper bound, so a busy machine cannot make it fail.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let stat = fs::read_to_string(format!("/proc/{}/stat", node.shim_pid(launch.id))).expect("stat");
        let ticks: u64 = stat
            .split(' ')
            .skip(13)
            .take(2)
            .map(|field| field.parse::<u64>().expect("ticks"))
            .sum();
        let used = Duration::from_millis(10 * ticks);
        assert!(
            used < started.elapsed() / 10,
            "the shim used {used:?} in {:?}",
            started.elapsed()
        );
    });
}
