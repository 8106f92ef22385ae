//! The task table that `service ps`, `node ps` and `stack ps` print.

use std::collections::BTreeMap;

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Obstacle, PortConfig, Service, ServiceSpec};
use mesh_api::engine::task::Task;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::{ago, short_id, title};

/// Flags that `service ps`, `node ps` and `stack ps` share.
#[derive(Debug, Clone, Args)]
pub struct TaskArgs {
    #[command(flatten)]
    pub list: ListArgs,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Image", "IMAGE"),
    ("Node", "NODE"),
    ("DesiredState", "DESIRED STATE"),
    ("CurrentState", "CURRENT STATE"),
    ("Error", "ERROR"),
    ("Ports", "PORTS"),
];

/// Prints the tasks that match the filters.
pub async fn list_tasks(
    filters: &Filters,
    args: &TaskArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    show_tasks(client.tasks(filters).await?, args, client, output).await
}

/// Prints `tasks`, resolving service and node IDs to names unless `--no-resolve` or `--quiet` is set.
pub async fn show_tasks(
    tasks: Vec<Task>,
    args: &TaskArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut names = Names::default();
    if !args.no_resolve && !args.list.quiet {
        names.fetch(client).await?;
    } else if !args.list.quiet && tasks.iter().any(|task| !task.status.port_status.ports.is_empty()) {
        names.fetch_specs(client).await?;
    }
    listing(tasks, &names, &args.list, Timestamp::now()).show(&args.list, output)
}

impl TaskArgs {
    /// Converts the `--filter` flags to API filters, resolving `node=self` to the connected node.
    pub async fn filters(&self, client: &Client) -> Result<Filters, CliError> {
        let mut filters = Filters::default();
        for (name, value) in &self.list.filters {
            if name == "node" && value == "self" {
                filters.add(name, &client.info().await?.swarm.node_id);
            } else {
                filters.add(name, value);
            }
        }
        Ok(filters)
    }
}

/// Maps service IDs and node IDs to names. Lookups fall back to the ID if the name is unknown.
#[derive(Default)]
struct Names {
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
    /// The services' specs by ID, which determine the address of each published port.
    specs: BTreeMap<String, ServiceSpec>,
}

impl Names {
    async fn fetch(&mut self, client: &Client) -> Result<(), CliError> {
        self.fetch_specs(client).await?;
        self.services = self
            .specs
            .iter()
            .map(|(id, spec)| (id.clone(), spec.name.clone()))
            .collect();
        for node in client.nodes(&Filters::default()).await? {
            self.nodes.insert(node.id, node.description.hostname);
        }
        Ok(())
    }

    async fn fetch_specs(&mut self, client: &Client) -> Result<(), CliError> {
        let services = client.services(&Filters::default()).await?;
        self.specs = services
            .into_iter()
            .map(|service| (service.id, service.spec))
            .collect();
        Ok(())
    }

    fn service<'a>(&'a self, task: &'a Task) -> &'a str {
        self.services.get(&task.service_id).unwrap_or(&task.service_id)
    }

    fn node<'a>(&'a self, id: &'a String) -> &'a str {
        self.nodes.get(id).unwrap_or(id)
    }

    /// Returns `SERVICE.SLOT`, or `SERVICE.NODEID` for a global service.
    fn slot(&self, task: &Task) -> String {
        format!("{}.{}", self.service(task), task.slot_name())
    }
}

/// Builds the task table, sorted by service and slot. Within a slot, the newest task comes first.
fn listing(mut tasks: Vec<Task>, names: &Names, args: &ListArgs, now: Timestamp) -> Listing<'static> {
    tasks.sort_by(|one, other| {
        let slots = natural_order(&names.slot(one), &names.slot(other));
        slots.then_with(|| created(other).cmp(&created(one)))
    });
    let mut rows = Vec::new();
    let mut last = None;
    for task in tasks {
        let slot = names.slot(&task);
        let is_old = args.is_table() && last.as_ref() == Some(&slot);
        let name = if is_old {
            format!(" \\_ {slot}")
        } else {
            slot.clone()
        };
        last = Some(slot);
        rows.push(row(&task, name, names, args, now));
    }
    Listing {
        fields: FIELDS,
        columns: &[
            "ID",
            "Name",
            "Image",
            "Node",
            "DesiredState",
            "CurrentState",
            "Error",
            "Ports",
        ],
        rows,
    }
}

fn created(task: &Task) -> Timestamp {
    task.created_at.parse().unwrap_or(Timestamp::MIN)
}

fn row(task: &Task, name: String, names: &Names, args: &ListArgs, now: Timestamp) -> Row {
    let no_trunc = args.no_trunc;
    let image = task
        .spec
        .container_spec
        .as_ref()
        .map_or_default(|container| container.image.clone());
    let error = match task.status.err.as_str() {
        "" => String::new(),
        error => format!("\"{error}\""),
    };
    let describe = |port: &PortConfig| {
        let is_private = names
            .specs
            .get(&task.service_id)
            .is_some_and(|spec| spec.is_loopback_only(port));
        let address = if is_private { "127.0.0.1" } else { "*" };
        format!(
            "{address}:{}->{}/{}",
            port.published_port, port.target_port, port.protocol
        )
    };
    let ports: Vec<_> = task.status.port_status.ports.iter().map(describe).collect();
    Row::new(
        FIELDS,
        [
            if no_trunc {
                task.id.clone()
            } else {
                short_id(&task.id)
            },
            name,
            args.image(&image),
            names.node(&task.node_id).to_owned(),
            title(&task.desired_state),
            format!(
                "{} {}",
                title(&task.status.state),
                ago(&task.status.timestamp, now)
            ),
            error,
            ports.join(","),
        ],
    )
}

/// Formats the dependency that blocks the service, or else the canary analysis of its latest update, as one line.
/// Returns `None` if there is neither.
pub fn release_note(service: &Service) -> Option<String> {
    if let Some(Obstacle::Dependency {
        service: dependency,
        condition,
        message,
        ..
    }) = &service.obstacle
    {
        let cause = message
            .clone()
            .unwrap_or_else(|| format!("is not {condition} yet"));
        return Some(format!(
            "New tasks of {} wait for {dependency}, which {cause}",
            service.spec.name
        ));
    }
    let analysis = &service.update_status.as_ref()?.canary_analysis;
    (!analysis.is_empty()).then(|| format!("Canary analysis of {} {analysis}", service.spec.name))
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;
    use crate::tests::captured;

    fn task(id: &str, slot: u64, second: u64, state: &str, desired: &str, error: &str) -> Task {
        let text = format!(
            r#"{{"ID":"{id}aaaaaaaaaaaaaaaaaaaaaaaa","ServiceID":"s","Slot":{slot},"NodeID":"n","CreatedAt":
            "2026-01-01T00:00:0{second}Z","Spec":{{"ContainerSpec":{{"Image":"mesh/whoami:1"}}}},"DesiredState":
            "{desired}","Status":{{"State":"{state}","Timestamp":"2026-01-01T00:00:0{second}Z","Err":"{error}"}}}}"#
        );
        decode::<Task>(text.as_bytes()).unwrap()
    }

    fn shown(tasks: Vec<Task>, args: &ListArgs) -> String {
        let names = Names {
            services: [("s".to_owned(), "web".to_owned())].into(),
            nodes: [("n".to_owned(), "n1".to_owned())].into(),
            specs: [(
                "s".to_owned(),
                decode(br#"{"Labels":{"mesh.loopback-ports":"81/tcp"}}"#).unwrap(),
            )]
            .into(),
        };
        let now = "2026-01-01T00:00:09Z".parse().unwrap();
        captured(|output| listing(tasks, &names, args, now).show(args, output))
    }

    #[test]
    fn older_tasks_of_a_replica_are_listed_below_its_newest_task() {
        let tasks = vec![
            task(
                "a",
                1,
                1,
                "failed",
                "shutdown",
                "task: non-zero exit (137) and much more",
            ),
            task("b", 2, 1, "running", "running", ""),
            task("c", 1, 5, "running", "running", ""),
        ];
        let text = shown(tasks, &ListArgs::default());
        assert_eq!(
            text,
            "ID            NAME       IMAGE          NODE  DESIRED STATE  CURRENT STATE          ERROR  PORTS\n\
             caaaaaaaaaaa  web.1      mesh/whoami:1  n1    Running        Running 4 seconds ago         \n\
             aaaaaaaaaaaa   \\_ web.1  mesh/whoami:1  n1    Shutdown       Failed 8 seconds ago          \n    \
             ERROR: \"task: non-zero exit (137) and much more\"\n\
             baaaaaaaaaaa  web.2      mesh/whoami:1  n1    Running        Running 8 seconds ago         \n"
        );
    }

    #[test]
    fn task_list_has_no_history_marker_with_quiet_or_format_flag() {
        let tasks = || {
            vec![
                task(
                    "a",
                    1,
                    1,
                    "failed",
                    "shutdown",
                    "task: non-zero exit (137) and much more",
                ),
                task("c", 1, 5, "running", "running", ""),
            ]
        };
        let quiet = ListArgs {
            quiet: true,
            no_trunc: true,
            ..ListArgs::default()
        };
        assert_eq!(
            shown(tasks(), &quiet),
            "caaaaaaaaaaaaaaaaaaaaaaaa\naaaaaaaaaaaaaaaaaaaaaaaaa\n"
        );
        let lines = ListArgs {
            format: Some("{{.Name}} {{.Error}}".to_owned()),
            no_trunc: true,
            ..ListArgs::default()
        };
        assert_eq!(
            shown(tasks(), &lines),
            "web.1 \nweb.1 \"task: non-zero exit (137) and much more\"\n"
        );
    }

    #[test]
    fn loopback_only_host_port_shows_its_address() {
        let mut task = task("a", 1, 1, "running", "running", "");
        let port = |published_port| PortConfig {
            published_port,
            target_port: 8,
            protocol: "tcp".to_owned(),
            ..PortConfig::default()
        };
        task.status.port_status.ports = vec![port(80), port(81)];
        let ports = ListArgs {
            format: Some("{{.Ports}}".to_owned()),
            ..ListArgs::default()
        };
        assert_eq!(shown(vec![task], &ports), "*:80->8/tcp,127.0.0.1:81->8/tcp\n");
    }

    #[test]
    fn slot_number_is_taken_from_task_name() {
        let of_job = Task {
            name: "job.1.aaaa".to_owned(),
            slot: 0,
            ..task("a", 0, 1, "complete", "running", "")
        };
        let text = shown(
            vec![of_job],
            &ListArgs {
                format: Some("{{.Name}}".to_owned()),
                ..ListArgs::default()
            },
        );
        assert_eq!(text, "web.1\n");
    }
}
