//! Tests for `meshctl stack`, including that it produces the same output and requests as Docker's CLI.
//!
//! The `stacks/` directory holds Compose files and the results recorded from Docker's CLI. The tests also check that
//! the recordings are current.

use std::collections::BTreeSet;

use serde_json::Value;

use super::fake_daemon::FakeDaemon;
use super::without_empty_fields;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/stacks");

/// The test cases. Each case holds the base name of the files with its recorded results, and the list of Compose files
/// to load.
const CASES: [(&str, &[&str]); 2] = [("full", &["full.yml"]), ("more", &["full.yml", "more.yml"])];

/// Starts a fake daemon on which the stack has not been deployed yet.
fn empty_daemon() -> FakeDaemon {
    let secrets =
        r#"[{"ID":"id-shop_key","Spec":{"Name":"shop_key"}},{"ID":"id-given","Spec":{"Name":"given"}}]"#;
    FakeDaemon::new(&[
        ("HEAD /_ping", 200, ""),
        ("GET /info", 200, r#"{"Swarm":{"ControlAvailable":true}}"#),
        ("GET /services", 200, "[]"),
        ("GET /networks", 200, "[]"),
        ("GET /mesh/v1/volumes", 200, r#"{"Volumes":[],"Warnings":[]}"#),
        ("GET /networks/partner-net", 200, r#"{"Name":"partner-net","Scope":"swarm"}"#),
        ("GET /secrets", 200, secrets),
        ("GET /configs", 200, r#"[{"ID":"id-app-v2","Spec":{"Name":"app-v2"}}]"#),
        ("POST /mesh/v1/stacks/plan", 200, "{}"),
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
    let files = files.iter().flat_map(|file| ["-c".to_owned(), format!("{FOLDER}/{file}")]);
    ["stack", verb].into_iter().map(str::to_owned).chain(files).collect()
}

/// Returns the POST requests that the daemon received, normalized for comparison. Empty fields are removed, and the
/// fixture directory is replaced with `$FOLDER`.
fn requests(daemon: &FakeDaemon) -> BTreeSet<String> {
    let request = |line: String| {
        let (target, body) = line.strip_prefix("POST /").and_then(|line| line.split_once(' ')).unwrap();
        format!("{target} {}", without_empty_fields(serde_json::from_str(body).unwrap()))
            .replace(FOLDER, "$FOLDER")
    };
    daemon.changes().into_iter().filter(|line| line.starts_with("POST ")).map(request).collect()
}

/// Removes the leading warnings, which Docker does not print.
fn without_warnings(output: &str) -> String {
    output.split_inclusive('\n').skip_while(|line| line.starts_with("warning: ")).collect()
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
        let words: Vec<_> = arguments.iter().map(String::as_str).collect();
        assert_eq!(without_warnings(&daemon.meshctl(&words).await), expected, "{name}");
        // Docker 26, which Debian 13 has, indents lists differently from the recorded Docker 28.
        let unindented =
            |text: &str| text.lines().map(|line| line.trim_start().to_owned()).collect::<Vec<_>>();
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
        let arguments = [arguments("deploy", files), vec!["shop".to_owned()]].concat();
        let expected: BTreeSet<String> =
            recorded(&format!("{name}.requests")).lines().map(str::to_owned).collect();
        let daemon = empty_daemon();
        let words: Vec<_> = arguments.iter().map(String::as_str).collect();
        let output = daemon.meshctl(&words).await;
        assert_eq!(requests(&daemon), expected, "{output}");
        assert!(without_warnings(&output).starts_with("Creating network shop_"), "{output}");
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
    let daemon = FakeDaemon::new(&[
        ("GET /services", 200, SERVICES),
        ("GET /networks", 200, network),
        ("GET /secrets", 200, &format!("[{secret}]")),
        ("GET /secrets/shop_key", 200, secret),
        ("GET /configs", 200, "[]"),
        ("POST /mesh/v1/stacks/plan", 200, "{}"),
        ("POST /secrets/keyid/update", 400, r#"{"message":"only updates to Labels are allowed"}"#),
        ("POST /services/webid/update", 200, "{}"),
        ("DELETE /services/oldid", 200, ""),
        ("DELETE /services/webid", 200, ""),
        ("DELETE /secrets/keyid", 204, ""),
        ("DELETE /networks/netid", 403, r#"{"message":"network shop_default is in use by task x"}"#),
    ]);
    (daemon, dir, path.to_str().unwrap().to_owned())
}

#[tokio::test]
async fn existing_stack_is_updated_and_pruned_when_deployed_again() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    for (resolve, image, query) in [
        ("always", "app:1", ""),
        ("changed", "app:1@sha256:abc", ""),
        ("never", "app:1@sha256:abc", "&noResolveImage=1"),
    ] {
        let words = ["stack", "deploy", "-c", &path, "--resolve-image", resolve, "shop"];
        assert_eq!(daemon.meshctl(&words).await, "Updating service shop_web (id: webid)\n");
        let changes = daemon.changes();
        let body =
            changes[0].strip_prefix(&format!("POST /services/webid/update?version=7{query} ")).unwrap();
        let spec: Value = serde_json::from_str(body).unwrap();
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Image"], image);
        assert_eq!((changes.len(), &spec["TaskTemplate"]["ForceUpdate"]), (1, &3.into()));
    }
    let pruned = daemon.meshctl(&["stack", "up", "--prune", "--compose-file", &path, "shop"]).await;
    assert_eq!(pruned, "Removing service shop_old\nUpdating service shop_web (id: webid)\n");
}

#[tokio::test]
async fn stack_keeps_its_dialect_until_the_flag_changes_it() {
    let (daemon, _dir, path) = daemon_with_stack("");
    daemon.set("POST /services/create", 201, r#"{"ID":"webid"}"#);
    let label = r#""mesh.stack-dialect":"compose""#;
    let reuse = format!(r#""{}":"on""#, mesh_api::label::REUSE_ANONYMOUS_VOLUMES);
    let recorded = SERVICES.replacen(r#""Labels":{"#, &format!(r#""Labels":{{{label},{reuse},"#), 1);
    for (services, version, flag, is_compose) in [
        ("[]", "", "-q", true),
        ("[]", "version: '3.8'", "-q", false),
        (SERVICES, "", "-q", false),
        (SERVICES, "", "--dialect=compose", true),
        (&recorded, "version: '3.8'", "-q", true),
        (&recorded, "", "--dialect=swarm", false),
        (&recorded, "version: '3.8'", "--dialect=swarm", false),
    ] {
        daemon.set("GET /services", 200, services);
        std::fs::write(&path, format!("{version}\nservices: {{web: {{image: 'app:1'}}}}")).unwrap();
        let output = daemon.meshctl(&["stack", "deploy", flag, "-c", &path, "shop"]).await;
        let change = daemon.changes().remove(0);
        assert_eq!(change.contains(label), is_compose, "{services} {version} {flag} {output}");
        assert!(change.contains(&reuse) || services != recorded, "anonymous volumes should stay in use");
    }
}

#[tokio::test]
async fn deploy_follows_the_plan() {
    let (daemon, _dir, path) = daemon_with_stack("services: {old: {image: a}, web: {image: 'app:1'}}\n");
    let plan = r#"{"ObsoleteSecrets":["shop_key"],"Services":[{"Effect":"Unchanged"},
        {"Effect":"ReplacesTasks","Spec":{"TaskTemplate":{"ContainerSpec":{"Image":"app:1@sha256:new"}}}}]}"#;
    daemon.set("POST /mesh/v1/stacks/plan", 200, plan);
    assert_eq!(
        daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await,
        "Service shop_old is up to date\nUpdating service shop_web (id: webid): its tasks are replaced\n\
         Removing secret shop_key\n"
    );
    let changes = daemon.changes();
    assert!(changes.len() == 2 && changes[0].contains("app:1@sha256:new"), "{changes:?}");
}

#[tokio::test]
async fn secret_that_became_external_is_not_pruned() {
    let file = "services: {web: {image: a}}\nsecrets: {key: {external: true, name: shop_key}}";
    let (daemon, _dir, path) = daemon_with_stack(file);
    let plan = r#"{"ObsoleteSecrets":["shop_key"],"Services":[{"Effect":"Unchanged"}]}"#;
    daemon.set("POST /mesh/v1/stacks/plan", 200, plan);
    assert_eq!(
        daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await,
        "Service shop_web is up to date\n"
    );
}

#[tokio::test]
async fn generated_image_name_is_never_pulled() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {build: .}}\n");
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(output.contains("has no image yet; add --build") && daemon.changes().is_empty(), "{output}");
}

#[tokio::test]
async fn deploy_that_blocks_traffic_needs_confirmation() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    let plan = r#"{"Services":[{"Current":{"Name":"shop_web"},"KeptPolicy":["kept label"],
        "Spec":{"Name":"shop_web","Labels":{"mesh.allow":"none"}}}]}"#;
    let map = r#"{"Edges":[{"Caller":{"Kind":"service","Name":"shop_old"},"Port":80,"Protocol":"tcp",
        "Target":{"Kind":"service","Name":"shop_web"},"Traffic":{"Seconds":60,"Opened":1,"IdleSeconds":40}}]}"#;
    daemon.set("POST /mesh/v1/stacks/plan", 200, plan);
    daemon.set("GET /mesh/v1/policy", 200, r#"{"Default":"allow"}"#);
    daemon.set("GET /mesh/v1/map", 200, map);
    let blocked = "this change blocks shop_old -> shop_web:80, last used 40 seconds ago";
    let diff = daemon.meshctl(&["stack", "diff", "-c", &path, "shop"]).await;
    assert!(diff.ends_with(&format!("= kept label\n! {blocked}\n")), "{diff}");
    let stopped = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(stopped.contains(blocked) && daemon.changes().is_empty(), "{stopped}");
    for flag in ["--confirm-blocking", "--prune"] {
        let output = daemon.meshctl(&["stack", "deploy", flag, "-c", &path, "shop"]).await;
        assert!(output.contains("Updating service shop_web"), "{output}");
    }
}

#[tokio::test]
async fn deploy_continues_but_fails_if_pruning_fails() {
    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:1'}}\n");
    daemon.set("DELETE /services/oldid", 403, r#"{"message":"denied"}"#);
    let output = daemon.meshctl(&["stack", "deploy", "--prune", "-c", &path, "shop"]).await;
    let end = "Updating service shop_web (id: webid)\nthe stack was deployed, but some services could not be pruned\n";
    assert!(output.ends_with(end), "{output}");
}

/// Returns a response body for `GET /mesh/v1/watch` that describes a service with one task in `state`. `update` is
/// appended to the service's JSON fields.
///
/// The body contains the placeholder `MONITOR`. The caller must replace it with the service's `UpdateConfig.Monitor`
/// period in nanoseconds.
fn watched(update: &str, state: &str) -> String {
    let object = |kind: &str, value: &str| {
        format!("{{\"Type\":\"Put\",\"Index\":5,\"Object\":{{\"Kind\":\"{kind}\",\"Value\":{value}}}}}\n")
    };
    let service =
        format!(r#"{{"ID":"webid","Spec":{{"Name":"web","UpdateConfig":{{"Monitor":MONITOR}}}}{update}}}"#);
    let task = format!(r#"{{"ID":"t1","Slot":1,"DesiredState":"running","Status":{{"State":"{state}"}}}}"#);
    let synced = "{\"Type\":\"Synced\",\"Index\":5,\"Present\":[\"webid\",\"t1\"]}\n";
    object("service", &service) + &object("task", &task) + synced
}

#[tokio::test]
async fn stack_deploy_waits_for_stable_tasks_when_detach_is_false() {
    let (daemon, _dir, path) =
        daemon_with_stack("services: {web: {image: 'app:1'}, old: {image: 'app:1'}}\n");
    let words = ["stack", "deploy", "-c", &path, "--detach=false", "shop"];
    daemon.add("POST /services/oldid/update", 200, "{}");
    daemon.add("GET /mesh/v1/convergence", 200, r#"{"Converged":false,"Waiting":["n2"]}"#);
    daemon.add("GET /mesh/v1/watch", 200, &watched("", "running").replace("MONITOR", "1"));
    let output = daemon.meshctl(&words).await;
    assert_eq!(
        output.lines().skip(2).collect::<Vec<_>>(),
        [
            "shop_old: overall progress: 1 out of 1 tasks",
            "shop_web: overall progress: 1 out of 1 tasks",
            // The fake daemon reports that node n2 has not applied the change. Expect one warning for the whole stack,
            // not one for each service.
            "not every node has applied the change yet; in the meantime, requests may fail on n2",
            "verify: Waiting 1 seconds to verify that tasks are stable...",
            "shop_old: verify: Service converged",
            "shop_web: verify: Service converged",
        ]
    );

    let (daemon, _dir, path) = daemon_with_stack("services: {web: {image: 'app:2'}}\n");
    let words = ["stack", "deploy", "-c", &path, "--detach=false", "shop"];
    let paused =
        r#","UpdateStatus":{"State":"paused","StartedAt":"2026-01-01T00:00:00Z","Message":"task t1 failed"}"#;
    daemon.add("GET /mesh/v1/convergence", 200, r#"{"Converged":true}"#);
    for (update, state) in [("", "running"), (paused, "failed")] {
        daemon.add("GET /mesh/v1/watch", 200, &watched(update, state).replace("MONITOR", "60000000000"));
    }
    let output = daemon.meshctl(&words).await;
    let hint = "To return to the previous deployment, run `meshctl stack rollback shop`.";
    assert!(
        output.ends_with(&format!("tasks are stable...\n{hint}\nservice update paused: task t1 failed\n")),
        "{output}"
    );
}

#[tokio::test]
async fn deploy_warns_when_it_reverts_a_secret_to_an_older_version() {
    let file = "services: {web: {image: 'app:1', secrets: [key]}}\nsecrets: {key: {external: true, name: shop_key}}\n";
    let (daemon, _dir, path) = daemon_with_stack(file);
    let words = ["stack", "deploy", "-c", &path, "shop"];
    let updating = "Updating service shop_web (id: webid)\n";
    assert_eq!(daemon.meshctl(&words).await, updating);
    let rotated = r#""Image":"app:1@sha256:abc","Secrets":[{"SecretID":"k2id","SecretName":"shop_key.v2"}]"#;
    daemon.set("GET /services", 200, &SERVICES.replace(r#""Image":"app:1@sha256:abc""#, rotated));
    assert_eq!(
        daemon.meshctl(&words).await,
        format!(
            "{updating}service shop_web will be reverted from secret shop_key.v2 to shop_key; to keep the new \
             content, write it to the `file`, or use `external: true` and `name: shop_key.v2` instead\n"
        )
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
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(
        output.starts_with("failed to update secret shop_key: Error response from daemon: only updates to"),
        "{output}"
    );
    assert!(output.contains("give the changed secret or config a new `name`"), "{output}");
    std::fs::write(
        &path,
        "version: '3'\nservices: {web: {image: a, networks: [n]}}\nnetworks: {n: {external: true}}\n",
    )
    .unwrap();
    let output = daemon.meshctl(&["stack", "deploy", "-c", &path, "shop"]).await;
    assert!(output.starts_with("network \"n\" is declared as external, but could not be found."), "{output}");
    assert!(daemon.meshctl(&["stack", "deploy", "shop"]).await.contains("--compose-file <FILE>"));
    assert!(daemon.meshctl(&["stack", "ps", "' '"]).await.contains("invalid stack name: \"' '\""));
    drop(dir);
    let output = daemon.meshctl(&["stack", "config", "-c", &path]).await;
    assert_eq!(output, format!("cannot read {path}: No such file or directory (os error 2)\n"));
}

#[tokio::test]
async fn stacks_can_be_listed_and_removed() {
    let (daemon, ..) = daemon_with_stack("");
    assert_eq!(daemon.meshctl(&["stack", "ls"]).await, "NAME      SERVICES\nshop      2\n");
    let services = daemon.meshctl(&["stack", "services", "--format", "{{.Name}}", "shop"]).await;
    assert_eq!(services, "shop_old\nshop_web\n");
    assert_eq!(
        daemon.meshctl(&["stack", "rm", "shop"]).await,
        "Removing service shop_old\nRemoving service shop_web\nRemoving secret shop_key\nRemoving network shop_default\n\
         Failed to remove network shop_default: Error response from daemon: network shop_default is in use by task x\n\
         failed to remove some resources from stack: shop\n"
    );
    let nothing = FakeDaemon::new(&[
        ("GET /services", 200, "[]"),
        ("GET /networks", 200, "[]"),
        ("GET /secrets", 200, "[]"),
        ("GET /configs", 200, "[]"),
        ("GET /tasks", 200, "[]"),
    ]);
    assert_eq!(
        nothing.meshctl(&["stack", "down", "a", "b"]).await,
        "Nothing found in stack: a\nNothing found in stack: b\n"
    );
    assert_eq!(nothing.meshctl(&["stack", "services", "a"]).await, "Nothing found in stack: a\n");
    assert_eq!(nothing.meshctl(&["stack", "ps", "a"]).await, "nothing found in stack: a\n");
}
