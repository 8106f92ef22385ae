//! Tests for `meshctl stack`, including that it produces the same output and requests as Docker's CLI.
//!
//! The `stacks/` directory holds Compose files and the results recorded from Docker's CLI. The tests also check that
//! the recordings are current.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::fake_daemon::FakeDaemon;
use super::without_empty_fields;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/stacks");

/// The test cases. Each case holds the base name of the files with its recorded results, and the list of Compose files
/// to load.
const CASES: [(&str, &[&str]); 2] = [("full", &["full.yml"]), ("more", &["full.yml", "more.yml"])];

const STATUS: &str = "GET /mesh/v1/stacks/shop";
const SOLE_COPIES: &str = "GET /mesh/v1/stacks/shop/sole-copies";
const VARIABLES: &str = "GET /mesh/v1/stacks/shop/env";
const PLAN: &str = "POST /mesh/v1/stacks/shop/plan";
const DEPLOY: &str = "POST /mesh/v1/stacks/shop/deploy";
const NEW_STACK: &str = r#"{"ClusterVersion":5}"#;

/// Returns the body of the deployment, which must be the only change that the daemon has received.
fn deployed(daemon: &FakeDaemon) -> Value {
    let [change] = &daemon.changes()[..] else {
        panic!("expected one change")
    };
    serde_json::from_str(change.strip_prefix(DEPLOY).unwrap()).unwrap()
}

/// Returns the requests with which Docker's CLI would create the objects of `stack`, in the form of [`requests`].
fn as_single_requests(mut stack: Value) -> BTreeSet<String> {
    for (kind, list) in [("Secret", "Secrets"), ("Config", "Configs")] {
        let services = stack["Services"].as_array_mut().unwrap().iter_mut();
        for it in services
            .filter_map(|it| it["TaskTemplate"]["ContainerSpec"].get_mut(list)?.as_array_mut())
            .flatten()
        {
            it[format!("{kind}ID")] = format!("id-{}", it[format!("{kind}Name")].as_str().unwrap()).into();
        }
    }
    let objects = ["Networks", "Secrets", "Configs", "Services"]
        .into_iter()
        .flat_map(|list| {
            let request = move |it: &Value| {
                format!(
                    "{}/create {}",
                    list.to_lowercase(),
                    without_empty_fields(it.clone())
                )
            };
            stack[list].as_array().unwrap().iter().map(request)
        });
    objects
        .map(|request| request.replace(FOLDER, "$FOLDER"))
        .collect()
}

/// Starts a fake daemon on which the stack has not been deployed yet.
fn empty_daemon() -> FakeDaemon {
    let secrets =
        r#"[{"ID":"id-shop_key","Spec":{"Name":"shop_key"}},{"ID":"id-given","Spec":{"Name":"given"}}]"#;
    FakeDaemon::new(&[
        ("HEAD /_ping", 200, ""),
        ("GET /info", 200, r#"{"Swarm":{"ControlAvailable":true}}"#),
        ("GET /services", 200, "[]"),
        (
            "GET /networks",
            200,
            r#"[{"Name":"partner-net","Scope":"swarm"}]"#,
        ),
        ("GET /mesh/v1/volumes", 200, r#"{"Volumes":[],"Warnings":[]}"#),
        (
            "GET /networks/partner-net",
            200,
            r#"{"Name":"partner-net","Scope":"swarm"}"#,
        ),
        ("GET /secrets", 200, secrets),
        (
            "GET /configs",
            200,
            r#"[{"ID":"id-app-v2","Spec":{"Name":"app-v2"}}]"#,
        ),
        (STATUS, 200, NEW_STACK),
        (VARIABLES, 200, "{}"),
        (PLAN, 200, "{}"),
        (
            DEPLOY,
            200,
            r#"{"Revision":2,"Networks":[{"Name":"shop_default"}]}"#,
        ),
        ("POST /networks/create", 201, r#"{"Id":"n","Warning":""}"#),
        ("POST /secrets/create", 201, r#"{"ID":"s"}"#),
        ("POST /configs/create", 201, r#"{"ID":"c"}"#),
        ("POST /services/create", 201, r#"{"ID":"web"}"#),
    ])
}

/// Runs Docker's CLI and returns its standard output. Panics if the command fails.
async fn docker(daemon: &FakeDaemon, arguments: &[String]) -> String {
    let ran = daemon.docker(arguments).await;
    assert!(ran.status.success(), "{ran:?}");
    String::from_utf8(ran.stdout).unwrap()
}

fn arguments(verb: &str, files: &[&str]) -> Vec<String> {
    let files = files
        .iter()
        .flat_map(|file| ["-c".to_owned(), format!("{FOLDER}/{file}")]);
    ["stack", verb]
        .into_iter()
        .map(str::to_owned)
        .chain(files)
        .collect()
}

fn in_swarm_dialect(arguments: &[String]) -> Vec<&str> {
    arguments
        .iter()
        .map(String::as_str)
        .chain(["--dialect=swarm"])
        .collect()
}

/// Returns the POST requests that the daemon received, normalized for comparison. Empty fields are removed, and the
/// fixture directory is replaced with `$FOLDER`.
fn requests(daemon: &FakeDaemon) -> BTreeSet<String> {
    let request = |line: String| {
        let (target, body) = line
            .strip_prefix("POST /")
            .and_then(|line| line.split_once(' '))
            .unwrap();
        format!(
            "{target} {}",
            without_empty_fields(serde_json::from_str(body).unwrap())
        )
        .replace(FOLDER, "$FOLDER")
    };
    daemon
        .changes()
        .into_iter()
        .filter(|line| line.starts_with("POST "))
        .map(request)
        .collect()
}

/// Removes the leading warnings, which Docker does not print.
fn without_warnings(output: &str) -> String {
    output
        .split_inclusive('\n')
        .skip_while(|line| line.starts_with("warning: "))
        .collect()
}

fn recorded(file: &str) -> String {
    std::fs::read_to_string(format!("{FOLDER}/{file}")).unwrap()
}

#[tokio::test]
async fn stack_config_output_matches_docker() {
    let daemon = empty_daemon();
    for (name, files) in CASES {
        let arguments = arguments("config", files);
        let expected = recorded(&format!("{name}.config")).replace("$FOLDER", FOLDER);
        let words = in_swarm_dialect(&arguments);
        assert_eq!(
            without_warnings(&daemon.meshctl(&words).await),
            expected,
            "{name}"
        );
        // Docker 26, which Debian 13 has, indents lists differently from the recorded Docker 28.
        let unindented = |text: &str| {
            text.lines()
                .map(|line| line.trim_start().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            unindented(&docker(&daemon, &arguments).await),
            unindented(&expected),
            "the installed Docker CLI's output for {name} differs from the recording"
        );
    }
}

#[tokio::test]
async fn stack_deploy_sends_same_requests_as_docker() {
    for (name, files) in CASES {
        let arguments = [
            arguments("deploy", files),
            vec!["--detach".to_owned(), "shop".to_owned()],
        ]
        .concat();
        let expected: BTreeSet<String> = recorded(&format!("{name}.requests"))
            .lines()
            .map(str::to_owned)
            .collect();
        let daemon = empty_daemon();
        let words = in_swarm_dialect(&arguments);
        let output = daemon.meshctl(&words).await;
        assert_eq!(as_single_requests(deployed(&daemon)), expected, "{output}");
        assert!(
            without_warnings(&output).starts_with("Creating network shop_default"),
            "{output}"
        );
        docker(&daemon, &arguments).await;
        assert_eq!(
            requests(&daemon),
            expected,
            "the installed Docker CLI's requests for {name} differ from the recording"
        );
    }
}

const SERVICES: &str = r#"[
    {"ID":"webid","Version":{"Index":7},"Spec":{"Name":"shop_web","Labels":{"com.docker.stack.namespace":"shop",
     "com.docker.stack.image":"app:1"},"TaskTemplate":{"ForceUpdate":3,"ContainerSpec":{"Image":"app:1@sha256:abc"}}}},
    {"ID":"oldid","Version":{"Index":8},"Spec":{"Name":"shop_old","Labels":{"com.docker.stack.namespace":"shop"}}}]"#;

/// Starts a fake daemon on which the stack `shop` exists, and writes `file` to a temporary Compose file. Returns the
/// daemon, the temporary directory and the file's path.
fn daemon_with_stack(file: &str) -> (FakeDaemon, tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("stack.yml");
    std::fs::write(&path, format!("version: '3'\n{file}")).unwrap();
    let network = r#"[{"Name":"shop_default","Id":"netid","Labels":{"com.docker.stack.namespace":"shop"}}]"#;
    let secret = r#"{"ID":"keyid","Version":{"Index":9},"Spec":{"Name":"shop_key"}}"#;
    let removal = json!({"Removed": ["service shop_old", "service shop_web", "secret shop_key"],
        "Failures": ["network shop_default is in use by task x"]});
    let daemon = FakeDaemon::new(&[
        ("GET /services", 200, SERVICES),
        ("GET /networks", 200, network),
        ("GET /secrets", 200, &format!("[{secret}]")),
        ("GET /configs", 200, "[]"),
        (STATUS, 200, NEW_STACK),
        (VARIABLES, 200, "{}"),
        (PLAN, 200, "{}"),
        (DEPLOY, 200, r#"{"Revision":2}"#),
        (SOLE_COPIES, 200, "{}"),
        ("DELETE /services/oldid", 200, ""),
        ("DELETE /mesh/v1/stacks/shop", 200, &removal.to_string()),
    ]);
    (daemon, dir, path.to_str().unwrap().to_owned())
}

#[tokio::test]
async fn flags_select_how_images_are_resolved() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    for (flag, expected) in [
        ("always", json!([true, true])),
        ("changed", json!([true, false])),
        ("never", json!([false, false])),
    ] {
        daemon
            .meshctl(&["stack", "up", "-d", "-c", &path, "--resolve-image", flag, "shop"])
            .await;
        let stack = deployed(&daemon);
        let lookup = &stack["Images"]["shop_web"];
        assert_eq!(json!([lookup["Resolve"], lookup["Refresh"]]), expected);
    }
}

#[tokio::test]
async fn stack_keeps_its_dialect_until_the_flag_changes_it() {
    let (daemon, _dir, path) = daemon_with_stack("");
    let label = r#""mesh.stack-dialect":"compose""#;
    let recorded = SERVICES.replacen(r#""Labels":{"#, &format!(r#""Labels":{{{label},"#), 1);
    for (services, version, flag, is_compose) in [
        ("[]", "", "-q", true),
        ("[]", "version: '3.8'", "-q", true),
        ("[]", "", "--dialect=swarm", false),
        (SERVICES, "", "-q", false),
        (SERVICES, "", "--dialect=compose", true),
        (&recorded, "version: '3.8'", "-q", true),
        (&recorded, "", "--dialect=swarm", false),
        (&recorded, "version: '3.8'", "--dialect=swarm", false),
    ] {
        daemon.set("GET /services", 200, services);
        std::fs::write(&path, format!("{version}\nservices: {{web: {{image: 'app:1'}}}}")).unwrap();
        let output = daemon
            .meshctl(&["stack", "deploy", "-d", flag, "-c", &path, "shop"])
            .await;
        let dialect = if is_compose { "compose" } else { "swarm" };
        assert_eq!(
            deployed(&daemon)["Dialect"],
            dialect,
            "{services} {version} {flag} {output}"
        );
    }
}

#[tokio::test]
async fn request_tells_which_images_are_built() {
    let (daemon, _dir, path) = daemon_with_stack(
        "services: {web: {image: 'app:1', build: .}, worker: {image: 'app:1'}, cron: {build: .}, db: {image: db}}\n",
    );
    daemon
        .meshctl(&["stack", "deploy", "-d", "-c", &path, "shop"])
        .await;
    let stack = deployed(&daemon);
    let facts = ["web", "worker", "cron", "db"].map(|name| {
        let facts = &stack["Facts"][format!("shop_{name}")];
        (
            facts["BuildContext"].is_string(),
            facts["HasGeneratedImageName"] == true,
        )
    });
    assert_eq!(
        facts,
        [(true, false), (true, false), (true, true), (false, false)]
    );
}

#[tokio::test]
async fn older_leader_gets_no_deployment() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    daemon.set(STATUS, 200, "{}");
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(
        output.contains("Upgrade the managers") && daemon.changes().is_empty(),
        "{output}"
    );
}

#[tokio::test]
async fn change_that_blocks_traffic_needs_confirmation() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    let blocked = "this change blocks shop_old -> shop_web:80, last used 40 seconds ago";
    let plan = json!({"Services": [{"Spec": {"Name": "shop_web"}}], "Blocked": [blocked]}).to_string();
    daemon.set(PLAN, 200, &plan);
    let diff = daemon.meshctl(&["stack", "diff", "-c", &path, "shop"]).await;
    assert!(diff.ends_with(&format!("! {blocked}\n")), "{diff}");
    let stopped = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(
        stopped.contains(blocked) && daemon.changes().is_empty(),
        "{stopped}"
    );
    let output = daemon
        .meshctl(&["stack", "deploy", "-d", "--confirm-blocking", "-c", &path, "shop"])
        .await;
    assert!(daemon.changes().len() == 1, "{output}");

    daemon.set("POST /mesh/v1/stacks/shop/rollback", 200, &plan);
    let stopped = daemon
        .meshctl(&["stack", "rollback", "-d", "--prune", "shop"])
        .await;
    assert!(stopped.contains(blocked), "{stopped}");
    assert!(matches!(&daemon.changes()[..], [plan] if plan.contains("dryRun=1")));
    daemon
        .meshctl(&["stack", "rollback", "-d", "--prune", "--confirm-blocking", "shop"])
        .await;
    assert!(matches!(&daemon.changes()[..], [_, done] if !done.contains("dryRun")));
}

#[tokio::test]
async fn removing_an_authentication_service_warns_about_its_routes() {
    let (daemon, ..) = daemon_with_stack("");
    let labels = r#""Labels":{"mesh.http":"a.example:80","mesh.route.forward-auth":"http://old:80/","#;
    let before = SERVICES.replacen(r#""Labels":{"#, labels, 1);
    let after = before.replace("shop_old", "shop_other");
    for (services, command, warns) in [
        (&before, ["service", "rm", "unrelated"], false),
        (&after, ["service", "rm", "oldid"], true),
        (&after, ["stack", "rm", "shop"], true),
    ] {
        daemon.set("GET /services", 200, services);
        let output = daemon.meshctl(&command).await;
        assert_eq!(
            output.contains("service shop_old, route a.example of service shop_web"),
            warns,
            "{output}"
        );
    }
}

#[tokio::test]
async fn deployment_ends_with_one_verdict() {
    let failed = json!({"Service": "web", "State": "Failed", "Message": "rolled back", "Error": "exit 1", "Revisions": [1]});
    let held =
        json!({"Service": "web", "State": "Held", "Reason": "Canary", "Notes": ["canary: promote it"]});
    for (number, state, services, expected) in [
        (
            2,
            "Complete",
            json!([]),
            "Stack shop runs revision 2.\n  https://a\n",
        ),
        (
            3,
            "Complete",
            json!([]),
            "Revision 2 of stack shop was replaced or removed",
        ),
        (
            2,
            "Held",
            json!([held]),
            "web: canary: promote it\nRevision 2 of stack shop is held",
        ),
        (
            2,
            "Failed",
            json!([failed]),
            "web: rolled back: exit 1\n  web runs revision 1\nRevision 2 of stack shop has failed.",
        ),
    ] {
        let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
        let first = json!({"State": "Monitoring", "Revisions": [{"Number": 2}]});
        let last = json!({"State": state, "Revisions": [{"Number": number}], "Services": services, "Addresses": ["https://a"]});
        daemon.add(STATUS, 200, &format!("{first}\n{last}\n"));
        let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
        assert!(output.starts_with(expected), "{output}");
    }
}

#[tokio::test]
async fn deployment_waits_for_spare_copies() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    daemon.set(
        STATUS,
        200,
        "{\"ClusterVersion\":5,\"State\":\"Complete\",\"Revisions\":[{\"Number\":2}]}\n",
    );
    daemon.set(SOLE_COPIES, 200, r#"{"app:1":"n1"}"#);
    daemon.add(SOLE_COPIES, 200, "{}");
    daemon.add(SOLE_COPIES, 500, r#"{"message":"no leader"}"#);
    for expected in [
        "Waiting for a manager to copy image app:1 from node n1\n",
        "warning: cannot check the spare",
    ] {
        let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
        assert!(
            output.starts_with(expected) && output.ends_with("runs revision 2.\n"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn deploy_warns_when_it_reverts_a_secret_to_an_older_version() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    let spec =
        |name| json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Secrets": [{"SecretName": name}]}}});
    daemon.set(
        DEPLOY,
        200,
        &json!({"Services": [{"Current": spec("key.v2"), "Spec": spec("key")}]}).to_string(),
    );
    let output = daemon
        .meshctl(&["stack", "deploy", "-d", "-c", &path, "shop"])
        .await;
    assert!(
        output.contains("service web will be reverted from secret key.v2 to key; to keep the new"),
        "{output}"
    );
}

#[tokio::test]
async fn stack_config_works_without_daemon() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    daemon.remove_socket();
    let shown = daemon.meshctl(&["stack", "config", "-c", &path]).await;
    assert!(shown.contains("image: app:1"), "{shown}");
}

#[tokio::test]
async fn errors_from_stack_commands_contain_their_cause() {
    let (daemon, dir, path) = daemon_with_stack("secrets: {key: {file: stack.yml}}\n");
    daemon.set(
        PLAN,
        200,
        r#"{"Problem":{"Kind":"secret","Name":"shop_key","Message":"too large"}}"#,
    );
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(
        output.contains("secrets.key") && output.contains("too large") && daemon.changes().is_empty(),
        "{output}"
    );
    std::fs::write(
        &path,
        "version: '3'\nservices: {web: {image: a, networks: [n]}}\nnetworks: {n: {external: true}}\n",
    )
    .unwrap();
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(
        output.starts_with("network \"n\" is declared as external, but could not be found."),
        "{output}"
    );
    assert!(
        daemon
            .meshctl(&["stack", "deploy", "shop"])
            .await
            .contains("--compose-file <FILE>")
    );
    assert!(
        daemon
            .meshctl(&["stack", "ps", "' '"])
            .await
            .contains("invalid stack name: \"' '\"")
    );
    drop(dir);
    let output = daemon.meshctl(&["stack", "config", "-c", &path]).await;
    assert_eq!(
        output,
        format!("cannot read {path}: No such file or directory (os error 2)\n")
    );
}

#[tokio::test]
async fn stacks_can_be_listed_and_removed() {
    let (daemon, ..) = daemon_with_stack("");
    assert_eq!(
        daemon.meshctl(&["stack", "ls"]).await,
        "NAME      SERVICES\nshop      2\n"
    );
    let services = daemon
        .meshctl(&["stack", "services", "--format", "{{.Name}}", "shop"])
        .await;
    assert_eq!(services, "shop_old\nshop_web\n");
    assert_eq!(
        daemon.meshctl(&["stack", "rm", "shop"]).await,
        "Removing service shop_old\nRemoving service shop_web\nRemoving secret shop_key\n\
         network shop_default is in use by task x\n\
         failed to remove some resources from stack: shop\n"
    );
    let nothing = FakeDaemon::new(&[
        ("GET /services", 200, "[]"),
        ("GET /networks", 200, "[]"),
        ("GET /secrets", 200, "[]"),
        ("GET /configs", 200, "[]"),
        ("GET /tasks", 200, "[]"),
        ("GET /mesh/v1/stacks/a", 200, NEW_STACK),
        ("GET /mesh/v1/stacks/b", 200, NEW_STACK),
        ("DELETE /mesh/v1/stacks/a", 200, r#"{"IsUnchanged":true}"#),
        ("DELETE /mesh/v1/stacks/b", 200, r#"{"IsUnchanged":true}"#),
    ]);
    assert_eq!(
        nothing.meshctl(&["stack", "down", "a", "b"]).await,
        "Nothing found in stack: a\nNothing found in stack: b\n"
    );
    assert_eq!(
        nothing.meshctl(&["stack", "services", "a"]).await,
        "Nothing found in stack: a\n"
    );
    assert_eq!(
        nothing.meshctl(&["stack", "ps", "a"]).await,
        "nothing found in stack: a\n"
    );
}

#[tokio::test]
async fn file_of_another_stack_is_not_imported_without_its_name() {
    let (daemon, ..) = daemon_with_stack("");
    let output = daemon.meshctl(&["stack", "env", "import", ".env.staging"]).await;
    assert!(
        output.contains("with --stack") && daemon.changes().is_empty(),
        "{output}"
    );
}

#[tokio::test]
async fn env_commands_refuse_files_that_they_would_ignore() {
    let daemon = FakeDaemon::new(&[]);
    for (line, expected) in [
        ("import -s staging --env-file x.env", "without --env-file"),
        ("import --env-file x.env", "without --env-file"),
        ("set -s shop -c x.yaml A=1", "cannot be used with --stack"),
        ("unset -s shop --env-file x.env A", "cannot be used with --stack"),
    ] {
        let words: Vec<_> = ["stack", "env"].into_iter().chain(line.split(' ')).collect();
        let shown = daemon.meshctl(&words).await;
        assert!(shown.contains(expected), "{line}: {shown}");
    }
    assert_eq!(daemon.changes(), [""; 0]);
}
