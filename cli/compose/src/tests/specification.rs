//! Tests for the keys of the Compose Specification that version 3 files do not have.

use serde_json::json;

use super::*;

/// Returns the stack's service specs as a JSON object, keyed by service name without the stack prefix.
fn services(files: &[&str]) -> Value {
    let stack = read(files).unwrap().stack("shop", &context()).unwrap();
    let named = stack
        .services
        .iter()
        .map(|spec| (spec.name.replace("shop_", ""), json!(spec)));
    named.collect::<Map<_, _>>().into()
}

fn container(text: &str) -> Value {
    services(&[text])["web"]["TaskTemplate"]["ContainerSpec"].clone()
}

#[test]
fn depends_on_sets_start_order_and_label_and_job_mode() {
    let file = "services:
      app: {image: a, depends_on: {migrate: {condition: service_completed_successfully}, x: {required: false}}}
      db: {image: a}
      migrate: {image: a, depends_on: {db: {condition: service_healthy}}}
      proxy: {image: a, depends_on: [db, app]}";
    let stack = read(&[file]).unwrap().stack("shop", &context()).unwrap();
    let order = stack.services.iter().map(|it| {
        (
            it.name.as_str(),
            it.labels.get("mesh.depends-on").map(String::as_str),
        )
    });
    assert_eq!(
        order.collect::<Vec<_>>(),
        [
            ("shop_db", None),
            ("shop_migrate", Some("shop_db:healthy")),
            ("shop_app", Some("shop_migrate:completed")),
            ("shop_proxy", Some("shop_app:started,shop_db:started")),
        ]
    );
    let migrate = &services(&[file])["migrate"];
    assert!(migrate["Mode"]["ReplicatedJob"].is_object(), "{migrate}");
    assert_eq!(migrate["TaskTemplate"]["RestartPolicy"]["Condition"], "none");
}

#[test]
fn service_with_schedule_is_a_job() {
    let file = "services: {backup: {image: a, deploy: {labels: {mesh.schedule: '@daily'}}}}";
    assert!(services(&[file])["backup"]["Mode"]["ReplicatedJob"].is_object());
}

#[test]
fn version_2_keys_become_resources_and_mounts() {
    let file =
        "version: '2.4'\nservices: {web: {image: a, mem_limit: 64m, mem_reservation: 1024, cpu_quota: 50000,
        pids_limit: 9, scale: 2, tmpfs: '/run:size=1m,mode=770', user: 1000, environment: {A: true, B: 1}}}";
    let web = &services(&[file])["web"];
    let resources = json!({"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 9},
        "Reservations": {"MemoryBytes": 1024}});
    assert_eq!(
        (
            &web["TaskTemplate"]["Resources"],
            &web["Mode"]["Replicated"]["Replicas"]
        ),
        (&resources, &json!(2))
    );
    let container = container(file);
    assert_eq!(
        (&container["User"], &container["Env"]),
        (&json!("1000"), &json!(["A=true", "B=1"]))
    );
    assert_eq!(
        container["Mounts"][0]["TmpfsOptions"],
        json!({"SizeBytes": 1 << 20, "Mode": 0o770})
    );
}

#[test]
fn single_host_networking_becomes_overlay_with_aliases() {
    let file = "services: {web: {image: a, links: ['my.db:database']}, my.db: {image: a, container_name: pg}}
networks: {default: {driver: bridge, ipam: {config: [{subnet: 172.20.0.0/16}, {subnet: 'fd00::/64'}]}}}";
    assert_eq!(
        services(&[file])["my-db"]["TaskTemplate"]["Networks"][0]["Aliases"],
        json!(["pg", "database", "my.db"])
    );
    let network = read(&[file])
        .unwrap()
        .stack("shop", &context())
        .unwrap()
        .networks
        .remove(0);
    assert_eq!(
        (network.driver.as_str(), network.ipam.unwrap().config.len()),
        ("overlay", 1)
    );
}

#[test]
fn ports_bound_to_localhost_set_loopback_ports_label() {
    let file = "@ports: ['127.0.0.1:80:80', '81:81', {target: 53, published: '53', protocol: udp, host_ip: 127.0.0.1}]";
    assert_eq!(
        services(&[file])["web"]["Labels"]["mesh.loopback-ports"],
        "80/tcp,53/udp"
    );
}

#[test]
fn relative_file_mounts_become_configs_or_secrets() {
    let container = container(
        "@volumes: ['./a.env:/etc/a:ro', './private.key:/etc/key:ro', './a.env:/rw', '/stack/a.env:/abs:ro']",
    );
    let targets: Vec<_> = container["Mounts"]
        .as_array()
        .unwrap()
        .iter()
        .map(|mount| &mount["Target"])
        .collect();
    assert_eq!(targets, ["/abs"]);
    assert_eq!(
        container["Configs"][0]["File"],
        json!({"Name": "/etc/a", "UID": "0", "GID": "0", "Mode": 0o444})
    );
    assert_eq!(
        container["Secrets"][0]["File"],
        json!({"Name": "/etc/key", "UID": "5", "GID": "6", "Mode": 0o400})
    );
}

#[test]
fn extends_and_include_resolve_paths_and_variables_per_file() {
    let file = "include: [sub/db.yml]
services:
  base: {extends: {file: sub/db.yml, service: db}, environment: {A: '1'}, profiles: [never]}
  web: {extends: base, environment: {B: '2'}, profiles: !reset [], image: mine}";
    let services = services(&[file]);
    assert_eq!(
        services.as_object().unwrap().keys().collect::<Vec<_>>(),
        ["db", "web"]
    );
    assert_eq!(
        services["db"]["TaskTemplate"]["ContainerSpec"]["Image"],
        "db:from-sub"
    );
    let web = container(file);
    assert_eq!(
        (&web["Env"], &web["Mounts"][0]["Source"]),
        (&json!(["A=1", "B=2"]), &json!("shop_dir.sub.data"))
    );
}

#[test]
fn override_tag_replaces_list_of_earlier_file() {
    let web = &services(&[
        "@ports: [80]\nuser: me",
        "@ports: !override [81]\nuser: !reset null",
    ])["web"];
    assert_eq!(web["EndpointSpec"]["Ports"].as_array().unwrap().len(), 1);
    assert_eq!(web["TaskTemplate"]["ContainerSpec"]["User"], Value::Null);
}

#[test]
fn port_in_long_syntax_overrides_port_in_short_syntax() {
    let web = &services(&[
        "@ports: ['8080:80']",
        "@ports: [{published: 8080, target: 81}]",
        VERSION_3,
    ])["web"];
    let ports = web["EndpointSpec"]["Ports"].as_array().unwrap();
    assert!(ports.len() == 1 && ports[0]["TargetPort"] == 81, "{ports:?}");
}

#[test]
fn profile_flag_overrides_compose_profiles_variable() {
    let text = "services: {a: {profiles: [x]}, b: {profiles: [y, z]}, c: {}}".to_owned();
    for (flag, variable, expected) in [
        (None, "", "c"),
        (None, "x,z", "abc"),
        (Some("y"), "x", "bc"),
        (Some("*"), "", "abc"),
    ] {
        let mut context = LoadContext {
            profiles: flag.map(str::to_owned).into_iter().collect(),
            ..context()
        };
        context
            .variables
            .insert("COMPOSE_PROFILES".to_owned(), variable.to_owned());
        let compose = Compose::read(
            &[SourceFile {
                name: String::new(),
                text: text.clone(),
            }],
            &context,
            true,
        );
        assert_eq!(
            compose.unwrap().file["services"]
                .as_object()
                .unwrap()
                .keys()
                .cloned()
                .collect::<String>(),
            expected
        );
    }
}

#[test]
fn env_file_keeps_quotes_only_in_version_3_files() {
    let service = "services: {web: {image: a, env_file: [sub/.env, {path: missing, required: false}]}}";
    assert_eq!(container(service)["Env"], json!(["TAG=from-sub"]));
    assert_eq!(
        container(&format!("version: '3.8'\n{service}"))["Env"],
        json!(["TAG='from-sub'"])
    );
}

/// `unless-stopped` is a value of `restart`, but `docker compose` also accepts it as `restart_policy.condition`. A
/// published Compose file relies on this.
#[test]
fn restart_policy_condition_accepts_unless_stopped() {
    let web = &services(&["@deploy: {restart_policy: {condition: unless-stopped}}"])["web"];
    assert_eq!(web["TaskTemplate"]["RestartPolicy"]["Condition"], "any");
}
