//! The `meshctl service ls` command.

use clap::Args;
use mesh_api::engine::service::{PortConfig, Service, ServiceMode};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::short_id;

/// Arguments of `meshctl service ls`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service ls\n  meshctl service ls --filter name=web -q\n  meshctl service ls --format 'table {{.Name}}\\t{{.Replicas}}'"
)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Mode", "MODE"),
    ("Replicas", "REPLICAS"),
    ("Image", "IMAGE"),
    ("Ports", "PORTS"),
    ("NextRun", "NEXT RUN"),
    ("LastRun", "LAST RUN"),
];

const COLUMNS: &[&str] = &[
    "ID", "Name", "Mode", "Replicas", "Image", "Ports", "NextRun", "LastRun",
];

/// Number of leading [`FIELDS`] that Docker has. The others appear only in a list with a scheduled job.
const DOCKER_FIELDS: usize = 6;

/// Lists services, sorted by name.
pub async fn run(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    list_services(client.services(&args.list.filters()).await?, &args.list, output)
}

/// Prints services, sorted by name.
pub fn list_services(services: Vec<Service>, args: &ListArgs, output: &mut Output) -> Result<(), CliError> {
    listing(services, args).show(args, output)
}

fn listing(services: Vec<Service>, args: &ListArgs) -> Listing<'static> {
    let count = if services.iter().any(|it| it.schedule_status.is_some()) {
        FIELDS.len()
    } else {
        DOCKER_FIELDS
    };
    let fields = &FIELDS[..count];
    // Sort the rows instead of the services, because a `Service` is large and expensive to move.
    let mut rows: Vec<(String, Row)> = services
        .into_iter()
        .map(|service| (service.spec.name.clone(), row(&service, fields, args)))
        .collect();
    rows.sort_by(|(one, _), (other, _)| natural_order(one, other));
    let rows = rows.into_iter().map(|(_, row)| row).collect();
    Listing {
        fields,
        columns: &COLUMNS[..count],
        rows,
    }
}

fn row(service: &Service, fields: &[(&'static str, &'static str)], args: &ListArgs) -> Row {
    let spec = &service.spec;
    let (schedule, now) = (
        service.schedule_status.as_ref(),
        jiff::Timestamp::now().as_second(),
    );
    Row::new(
        fields,
        [
            if args.no_trunc {
                service.id.clone()
            } else {
                short_id(&service.id)
            },
            spec.name.clone(),
            mode_name(spec.mode.as_ref()).to_owned(),
            replicas(service),
            args.image(&service.pinned_image()),
            ports_column(service),
            schedule.map_or_default(|it| it.describe_next(now)),
            schedule.map_or_default(|it| it.describe_last(now)),
        ],
    )
}

fn mode_name(mode: Option<&ServiceMode>) -> &'static str {
    match mode {
        Some(ServiceMode { global: Some(_), .. }) => "global",
        Some(ServiceMode {
            replicated_job: Some(_),
            ..
        }) => "replicated job",
        Some(ServiceMode {
            global_job: Some(_), ..
        }) => "global job",
        _ => "replicated",
    }
}

/// Formats the REPLICAS column: running and desired tasks, plus completed tasks.
fn replicas(service: &Service) -> String {
    let status = service.service_status.unwrap_or_default();
    let counts = format!("{}/{}", status.running_tasks, status.desired_tasks);
    let done = status.completed_tasks;
    let placement = service.spec.task_template.placement.as_ref();
    match &service.spec.mode {
        _ if service.schedule_status.as_ref().is_some_and(|it| !it.running) => {
            format!("{}/0", status.running_tasks)
        }
        Some(ServiceMode {
            replicated_job: Some(job),
            ..
        }) => {
            format!(
                "{counts} ({done}/{} completed)",
                job.total_completions.unwrap_or(1)
            )
        }
        // For a global job, `desired_tasks` excludes the completed tasks. Add them to get the job's total number of
        // tasks.
        Some(ServiceMode {
            global_job: Some(_), ..
        }) => {
            format!("{counts} ({done}/{} completed)", status.desired_tasks + done)
        }
        Some(ServiceMode { global: Some(_), .. }) => counts,
        _ if done > 0 => format!("{counts} ({done}/{} completed)", status.desired_tasks),
        _ => match placement.map_or(0, |placement| placement.max_replicas) {
            0 => counts,
            max => format!("{counts} (max {max} per node)"),
        },
    }
}

/// Formats the PORTS column. The ports that are published only on the loopback interface come last.
fn ports_column(service: &Service) -> String {
    let (private, public): (Vec<_>, Vec<_>) = service
        .endpoint
        .ports
        .iter()
        .cloned()
        .partition(|port| service.spec.is_loopback_only(port));
    let parts = [
        service.spec.describe_routes().join(", "),
        ports(&public),
        ports(&private).replace('*', "127.0.0.1"),
    ];
    parts
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats ports as Docker does. Consecutive ports are merged into ranges, and host-mode ports are omitted.
fn ports(ports: &[PortConfig]) -> String {
    let mut ingress: Vec<_> = ports.iter().filter(|port| port.publish_mode != "host").collect();
    ingress.sort_by_key(|port| (port.protocol.as_str(), port.published_port));
    let mut ranges: Vec<Range> = Vec::new();
    for port in ingress {
        if !ranges.last_mut().is_some_and(|range| range.extend(port)) {
            ranges.push(Range::of(port));
        }
    }
    ranges.iter().map(Range::to_text).collect::<Vec<_>>().join(", ")
}

/// A range of consecutive published ports whose target ports are either consecutive or all the same.
struct Range {
    published: (u32, u32),
    target: (u32, u32),
    protocol: String,
}

impl Range {
    fn of(port: &PortConfig) -> Self {
        Self {
            published: (port.published_port, port.published_port),
            target: (port.target_port, port.target_port),
            protocol: port.protocol.clone(),
        }
    }

    /// Extends this range of published ports with `port`, if `port` directly follows the range. Returns whether the
    /// range was extended.
    fn extend(&mut self, port: &PortConfig) -> bool {
        let first = self.published.0 == self.published.1;
        let next = port.target_port == self.target.1 + 1;
        let same = port.target_port == self.target.1;
        let in_step = if first {
            next || same
        } else if self.target.0 == self.target.1 {
            same
        } else {
            next
        };
        let follows =
            port.protocol == self.protocol && port.published_port == self.published.1 + 1 && in_step;
        if follows {
            (self.published.1, self.target.1) = (port.published_port, port.target_port);
        }
        follows
    }

    fn to_text(&self) -> String {
        let span = |(first, last): (u32, u32)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        };
        format!(
            "*:{}->{}/{}",
            span(self.published),
            span(self.target),
            self.protocol
        )
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;
    use crate::tests::captured;

    #[test]
    fn service_table_matches_docker_columns() {
        let services = r#"[{"ID":"4swmnvougyqeh9i2mugcmzpqf","Spec":{"Name":"web","TaskTemplate":{"ContainerSpec":
            {"Image":"mesh/whoami:1"},"Placement":{"MaxReplicas":2}},"Mode":{"Replicated":{"Replicas":3}}},
            "Endpoint":{"Ports":[{"PublishedPort":8080,"TargetPort":80,"Protocol":"tcp","PublishMode":"ingress"},
            {"PublishedPort":9,"TargetPort":9,"Protocol":"tcp","PublishMode":"host"}]},
            "ServiceStatus":{"RunningTasks":2,"DesiredTasks":3}},
            {"ID":"baaaaaaaaaaaaaaaaaaaaaaaa","Spec":{"Name":"agent","TaskTemplate":{"ContainerSpec":{"Image":"x:latest"}},
            "Mode":{"Global":{}}},"ServiceStatus":{"RunningTasks":3,"DesiredTasks":3}}]"#;
        let services: Vec<Service> = decode(services.as_bytes()).unwrap();
        let text =
            captured(|output| listing(services, &ListArgs::default()).show(&ListArgs::default(), output));
        assert_eq!(
            text,
            "ID             NAME      MODE         REPLICAS               IMAGE           PORTS\n\
             baaaaaaaaaaa   agent     global       3/3                    x:latest        \n\
             4swmnvougyqe   web       replicated   2/3 (max 2 per node)   mesh/whoami:1   *:8080->80/tcp\n"
        );
    }

    #[test]
    fn numbers_in_service_names_are_sorted_numerically() {
        let service = |name: &str| format!(r#"{{"ID":"{name}id","Spec":{{"Name":"{name}"}}}}"#);
        let services = format!("[{}]", ["n10", "n2", "n1"].map(service).join(","));
        let services: Vec<Service> = decode(services.as_bytes()).unwrap();
        let args = ListArgs {
            quiet: true,
            ..ListArgs::default()
        };
        assert_eq!(
            captured(|output| listing(services, &ListArgs::default()).show(&args, output)),
            "n1id\nn2id\nn10id\n"
        );
    }

    #[test]
    fn service_list_contains_number_of_completed_tasks_for_each_job() {
        let jobs = r#"[{"Spec":{"Name":"job","Mode":{"ReplicatedJob":{"MaxConcurrent":1,"TotalCompletions":10}},
            "TaskTemplate":{"Placement":{"MaxReplicas":2}}},"ServiceStatus":{"RunningTasks":1,"DesiredTasks":1,
            "CompletedTasks":3}},{"Spec":{"Name":"once","Mode":{"GlobalJob":{}}},"ServiceStatus":{"RunningTasks":1,
            "DesiredTasks":2,"CompletedTasks":1}}]"#;
        let jobs: Vec<Service> = decode(jobs.as_bytes()).unwrap();
        let cells: Vec<_> = jobs
            .iter()
            .map(|job| (mode_name(job.spec.mode.as_ref()), replicas(job)))
            .collect();
        assert_eq!(
            cells,
            [
                ("replicated job", "1/1 (3/10 completed)".to_owned()),
                ("global job", "1/2 (1/3 completed)".to_owned())
            ]
        );
    }

    #[test]
    fn consecutive_ports_merge_into_ranges() {
        let text = |list: &[(u32, u32, &str)]| {
            let port = |&(published_port, target_port, protocol): &(u32, u32, &str)| PortConfig {
                published_port,
                target_port,
                protocol: protocol.to_owned(),
                ..PortConfig::default()
            };
            ports(&list.iter().map(port).collect::<Vec<_>>())
        };
        assert_eq!(
            text(&[(81, 81, "tcp"), (80, 80, "tcp"), (53, 53, "udp")]),
            "*:80-81->80-81/tcp, *:53->53/udp"
        );
        assert_eq!(text(&[(80, 80, "tcp"), (81, 80, "tcp")]), "*:80-81->80/tcp");
        assert_eq!(
            text(&[(80, 80, "tcp"), (81, 81, "tcp"), (82, 80, "tcp")]),
            "*:80-81->80-81/tcp, *:82->80/tcp"
        );
        assert_eq!(
            text(&[(80, 80, "tcp"), (82, 82, "tcp")]),
            "*:80->80/tcp, *:82->82/tcp"
        );
    }
}
