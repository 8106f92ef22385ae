//! Tests deploying files written for `docker compose`: dependencies, migrations, loopback-only ports and bind mounts of
//! local files.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::AtomicBool;
use std::thread;

use mesh_lab::layout::Machine;

use crate::support::docs;
use crate::support::harness::{CmdOutput, Lab, node_name};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, get, load};

/// A Compose file with a database, a migration and an application. The migration and the application do not retry, so
/// they fail if they start before their dependencies are ready.
const SHOP: &str = r#"
name: shop
services:
  app:
    image: shop/app:${RELEASE}
    command: [sh, -ec, "psql -c 'SELECT * FROM release${RELEASE}'; exec python3 -m http.server -p HTTP/1.1 8000"]
    init: true
    restart: "no"
    environment: &database {PGHOST: db, PGUSER: postgres, PGPASSWORD: "${PASSWORD}"}
    ports: ["8080:8000"]
    healthcheck: {test: "curl -fs http://127.0.0.1:8000/", interval: 1s, timeout: 1m, start_period: 5m}
    deploy: {update_config: {order: start-first, monitor: 1s}}
    depends_on:
      migrate: {condition: service_completed_successfully}
  migrate:
    image: shop/app:1
    command: psql -v ON_ERROR_STOP=1 -f /migration.sql
    environment: *database
    volumes: ["./migration.sql:/migration.sql:ro"]
    depends_on:
      db: {condition: service_healthy}
  db:
    image: shop/postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, timeout: 1m, start_period: 5m}
    deploy: {update_config: {monitor: 1s}}
secrets:
  password: {environment: PASSWORD}
"#;

/// A directory with the files of a Compose project.
struct Project<'a> {
    lab: &'a Lab,
    dir: tempfile::TempDir,
}

impl<'a> Project<'a> {
    fn new(lab: &'a Lab, compose: &str) -> Self {
        let project = Self {
            lab,
            dir: tempfile::tempdir().unwrap(),
        };
        project.write("compose.yaml", compose);
        project
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn stack(&self, command: &str) -> CmdOutput {
        self.lab.shell(
            self.dir.path(),
            &format!("meshctl stack {command} -c compose.yaml"),
        )
    }
}

#[test]
fn failed_migration_fails_the_deploy_and_old_version_keeps_serving() {
    let lab = Lab::up("migrate", 1);
    lab.shell(docs::REPOSITORY, "docs/examples/stack/images").ok();
    let project = Project::new(&lab, SHOP);
    let deploy = |release: u8, migration: &str| {
        project.write(".env", &format!("RELEASE={release}\nPASSWORD='pa$s'\n"));
        project.write("migration.sql", migration);
        project.stack("deploy --detach=false")
    };
    deploy(1, "CREATE TABLE release1 ();").ok();
    assert_eq!(
        lab.must("stack ps -q shop").lines().count(),
        3,
        "no task should have failed"
    );
    let first = task_ids(&lab, "shop_app");

    let stop = AtomicBool::new(false);
    let requests = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let requests = scope.spawn(|| lab.client(|| load(&[on(1, 8080)], 5, &stop)));
        let failed = deploy(2, "CREATE TABEL release2 ();");
        assert_eq!(failed.code, 1, "{failed:?}");
        for message in [
            "shop_migrate: output: psql:/migration.sql:1: ERROR:  syntax error at or near \"TABEL\"",
            "has failed: task: non-zero exit (3)",
            "shop_migrate has already run with revision 2, and its work is not undone",
            "the stack is back at revision 1",
        ] {
            assert!(failed.stderr.contains(message), "{failed:?}");
        }
        assert_eq!(task_ids(&lab, "shop_app"), first);
        let diff = project.stack("diff").ok();
        for change in [
            "~ service shop_migrate",
            "the job runs again",
            "~ service shop_app",
            "its tasks are replaced",
        ] {
            assert!(diff.contains(change), "{diff}");
        }

        deploy(2, "CREATE TABLE release2 ();").ok();
        assert_eq!(
            lab.cluster("/services/shop_app")["UpdateStatus"]["State"],
            "completed"
        );
        assert!(task_ids(&lab, "shop_app").is_disjoint(&first));
        drop(guard);
        requests.join().unwrap()
    });
    assert!(assert_no_failures(&[requests]) > 0);
    // Deploying the unchanged stack must not rerun the migration, which would fail because the table exists.
    deploy(2, "CREATE TABLE release2 ();").ok();
}

#[test]
fn port_with_loopback_address_is_reachable_only_from_the_nodes_themselves() {
    let lab = Lab::up("loopback", 2);
    let file = "{name: s, services: {web: {image: 'mesh/whoami:1', ports: ['127.0.0.1:8080:80', '8081:80'],
        deploy: {update_config: {monitor: 1s}}}}}";
    Project::new(&lab, file).stack("deploy --detach=false").ok();
    assert!(
        lab.must("service ls")
            .contains("*:8081->80/tcp, 127.0.0.1:8080->80/tcp")
    );
    lab.wait("the private port to be listed", || {
        lab.must("vip ls").contains("127.0.0.1:8080/tcp").then_some(())
    });
    let explained = lab.ctl(&["explain", "203.0.113.7", "n1:8080"]);
    assert!(
        explained.stdout.contains("connect to 127.0.0.1:8080 on a node"),
        "{explained:?}"
    );
    let task = &lab.running("s_web")[0];
    for node in [1, 2] {
        let check_private = || {
            get(on(node, 8081), "/").unwrap();
            assert_eq!(
                get(on(node, 8080), "/").unwrap_err().kind(),
                ErrorKind::ConnectionRefused
            );
        };
        lab.client(check_private);
        lab.inside_task(task.node, &task.id, check_private);
        lab.inside(Machine::Node(node_name(node)), || {
            check_private();
            get(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080), "/").unwrap();
        });
    }
}

#[test]
fn invalid_stack_changes_nothing_and_diff_shows_valid_changes() {
    let lab = Lab::up("diff", 1);
    let file = |replicas: u8, password: &str, port: u16| {
        format!(
            "name: s
services:
  a:
    image: mesh/whoami:1
    environment: [PASSWORD={password}]
    secrets: [key]
    scale: {replicas}
    ports: ['8080:80']
  b: {{image: 'mesh/whoami:1', ports: ['{port}:80']}}
secrets: {{key: {{file: key}}}}
"
        )
    };
    let project = Project::new(&lab, &file(1, "one", 8080));
    project.write("key", "one");
    let refused = project.stack("deploy");
    assert!(
        refused
            .stderr
            .contains("compose.yaml:9: services.b: port '8080' is already in use"),
        "{refused:?}"
    );
    let left = ["service ls -q", "secret ls -q", "network ls -q -f name=s_"].map(|list| lab.must(list));
    assert_eq!((refused.code, left.concat().as_str()), (1, ""));

    project.write("compose.yaml", &file(1, "one", 8081));
    assert_eq!(
        project.stack("diff").ok(),
        "+ network s_default\n+ secret s_key\n+ service s_a\n+ service s_b\n"
    );
    project.stack("deploy").ok();
    assert_eq!(project.stack("diff").ok(), "");
    lab.wait("the first task", || lab.running("s_a").pop());

    project.write("compose.yaml", &file(2, "two", 8081));
    project.write("key", "two");
    assert_eq!(
        project.stack("diff").ok(),
        "+ secret s_key.v2
~ service s_a
    Mode.Replicated.Replicas: 1 -> 2
    TaskTemplate.ContainerSpec.Env.PASSWORD: changed
    TaskTemplate.ContainerSpec.Secrets.0.SecretName: \"s_key\" -> \"s_key.v2\"
    its tasks are replaced
"
    );
    project.stack("deploy --detach=false").ok();
    let secret = |pid| std::fs::read_to_string(format!("/proc/{pid}/root/run/secrets/key")).unwrap();
    assert_eq!(
        lab.running("s_a")
            .iter()
            .map(|task| secret(task.pid))
            .collect::<Vec<_>>(),
        ["two"; 2]
    );
    assert_eq!(project.stack("diff").ok(), "");
}

#[test]
fn published_service_that_exits_fails_and_is_critical() {
    let lab = Lab::up("exits", 1);
    let create = "service create --monitor --restart-condition=on-failure";
    lab.must(&format!("{create} --name once mesh/whoami:1 --help"));
    lab.must("status");
    let line = format!("{create} --name web --publish 8080:80 mesh/whoami:1 --help");
    let failed = lab.ctl(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(failed.code, 1, "{failed:?}");
    let shown = lab.ctl(&["status", "--format", "json"]);
    let status: mesh_api::status::Status = serde_json::from_str(&shown.stdout).unwrap();
    let stack = &status.stacks[0];
    assert_eq!((stack.ready_services, stack.services), (1, 2), "{status:?}");
    assert_eq!(stack.severity, Some(mesh_api::status::Severity::Critical));
}

#[test]
fn service_commands_do_not_hang_if_service_cannot_converge() {
    let lab = Lab::up("obstacle", 1);
    for options in [
        "--mode=replicated-job --restart-condition=none",
        "--restart-max-attempts=1 --restart-delay=0s",
    ] {
        let line = format!("service create {options} --entrypoint=/missing mesh/whoami:1");
        let failed = lab.ctl(&line.split(' ').collect::<Vec<_>>());
        assert!(
            failed.code == 1 && failed.stderr.contains("failed and will not be restarted"),
            "{failed:?}"
        );
    }
    lab.must("service create --name nowhere --mode global --constraint node.labels.a==b mesh/whoami:1");
    let updated = lab.ctl(&["service", "update", "--env-add", "A=1", "nowhere"]);
    assert!(
        updated.code == 0 && updated.stderr.contains("No node is eligible"),
        "{updated:?}"
    );
}
