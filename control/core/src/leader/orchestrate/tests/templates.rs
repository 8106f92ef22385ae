//! Tests for service templates, rendered for the tasks that the orchestrator creates.

use std::time::Duration;

use mesh_model::content::Data;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::Task;
use mesh_model::template::{Context, Sources, TaskValues, TemplateError, matches_rendered};

use crate::leader::orchestrate::outdated::is_task_outdated;
use crate::testing::{VirtualCluster, service_spec};

/// Runs a service `web` that has the label `tier=front` and the environment variable `env`.
fn run(env: &str) -> (VirtualCluster, ServiceId) {
    let mut spec = service_spec("web", 1);
    spec.labels.insert("tier".to_owned(), "front".to_owned());
    spec.task.container.env = vec![env.to_owned()];
    let mut cluster = VirtualCluster::new(1, 7);
    let service = cluster.create_service(spec).unwrap();
    cluster
        .run_until(Duration::from_mins(1), |cluster| cluster.running(service) == 1)
        .unwrap();
    (cluster, service)
}

fn task(env: &str) -> Task {
    let (cluster, service) = run(env);
    cluster.live(service).remove(0)
}

fn context(task: &Task) -> Context<'_> {
    Context::new(TaskValues {
        task,
        node: NodeId::from_bits(1),
        hostname: "n1",
        arch: "x86_64",
    })
}

#[test]
fn template_placeholders_are_replaced_with_task_service_and_node_metadata() {
    let task = task("A={{.Service.Labels}}");
    for (text, expected) in [
        ("plain } text {", "plain } text {"),
        ("web-{{.Task.Slot}}.{{ .Node.Hostname }}", "web-1.n1"),
        ("a {{- .Task.ID -}} b", &format!("a{}b", task.id)),
        (
            r#"A={{index .Service.Labels "tier"}}{{index .Service.Labels "unset"}}"#,
            "A=front",
        ),
        (
            "{{.Service.Labels.tier}} {{.Service.Labels}}",
            "front map[tier:front]",
        ),
        (
            r#"{{if eq .Task.Slot "1"}}primary{{else}}replica{{end}}"#,
            "primary",
        ),
        (
            r#"{{join "/" .Node.Platform.OS .Node.Platform.Architecture}}"#,
            "linux/x86_64",
        ),
        ("{{slice .Task.ID 0 8 | len}}", "8"),
    ] {
        assert!(Context::validation().render(text).is_ok(), "{text}");
        assert_eq!(context(&task).render(text).as_deref(), Ok(expected), "{text}");
    }
    assert!(context(&task).render("{{.Service.Labels.unset}}").is_err());

    let sources = [
        (("env", "A B".to_owned()), "1"),
        (("secret", "key".to_owned()), "2"),
    ];
    let sources = sources.map(|(key, text)| (key, Data::new(text.as_bytes())));
    let rendered = context(&task).render_content("{{env \"A B\"}}{{secret `key`}}", sources.into());
    assert_eq!(rendered.as_deref(), Ok("12"));
}

#[test]
fn service_labels_are_not_copied_to_task_if_no_template_uses_them() {
    assert!(task("A={{.Task.Slot}}").spec.container.labels.is_empty());
}

#[test]
fn new_value_of_service_label_is_rendered_only_for_new_tasks() {
    let text = "A={{.Service.Labels.tier}}";
    let (mut cluster, service) = run(text);
    let first = cluster.live(service).remove(0);
    assert!(first.spec.container.user_labels().is_empty());
    let change = |spec: &mut mesh_model::spec::ServiceSpec| {
        spec.labels.insert("tier".to_owned(), "back".to_owned());
        spec.mode = service_spec("web", 2).mode;
    };
    cluster.update_service(service, change).unwrap();
    cluster
        .run_until(Duration::from_mins(1), |cluster| cluster.running(service) == 2)
        .unwrap();
    let mut tasks = cluster.live(service);
    tasks.sort_by_key(|task| task.slot);
    assert_eq!(tasks[0].id, first.id);
    assert!(!is_task_outdated(
        &cluster.store,
        &Task {
            spec_version: u64::MAX,
            ..first
        }
    ));
    let rendered: Vec<_> = tasks
        .iter()
        .map(|task| context(task).render(text).unwrap())
        .collect();
    assert_eq!(rendered, ["A=front", "A=back"]);
}

#[test]
fn template_matches_only_text_that_it_could_have_produced() {
    let named = "{{.Service.Name}}-{{.Task.Slot}}-data";
    let conditional = "data-{{if .Task.Slot}}a{{else}}b{{end}}";
    for (text, rendered) in [
        ("data", "data"),
        ("data-{{.Task.Slot}}", "data-12"),
        (named, "db-1-data"),
        (conditional, "data-b"),
    ] {
        assert!(matches_rendered(text, rendered), "{text} {rendered}");
    }
    for (text, rendered) in [
        ("data", "data2"),
        ("data-{{.Task.Slot}}", "date-1"),
        (named, "db-1-cache"),
    ] {
        assert!(!matches_rendered(text, rendered), "{text} {rendered}");
    }
}

#[test]
fn validation_rejects_invalid_templates() {
    let check_content = |text: &str| Context::validation().render_content(text, Sources::new());
    assert!(check_content("a {{.Task.Slot").is_err());
    for action in [
        "",
        ".Task.Nope",
        ".Task.ID.Nope",
        "env",
        "env X",
        "secret \"a",
        "if .Task.Slot",
    ] {
        assert!(check_content(&format!("{{{{{action}}}}}")).is_err(), "{action}");
    }
    assert!(check_content("{{secret \"key\"}}").is_ok());
    assert!(
        Context::validation().render("{{secret \"key\"}}").is_err(),
        "a spec cannot read secrets"
    );
    assert!(Context::validation().render(r#"{{"\x00"}}"#).is_err());
    assert!(Context::validation().render("{{.Node.ID}}").is_ok());
    for text in [
        r#"{{"a\n1.2.3.4 b"}}"#,
        r#"{{"tasks.db"}}"#,
        r#"{{printf "%0300d" 1}}"#,
    ] {
        assert!(Context::validation().render_hostname(text).is_err(), "{text}");
    }
}

#[test]
fn templates_of_one_task_share_an_execution_limit() {
    let (context, text) = (Context::validation(), "{{range 100000}}{{break}}{{end}}");
    assert_eq!(context.render(text).as_deref(), Ok(""));
    assert_eq!(
        context.render_content(text, Sources::new()),
        Err(TemplateError::TooExpensive)
    );
    let hostname = Context::validation().render_hostname("a{{range 2000}}{{end}}");
    assert_eq!(hostname, Err(TemplateError::TooExpensive));
}
