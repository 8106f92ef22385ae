//! The `meshctl status` command, and the parts that `meshctl doctor` shares with it.

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::ErrorCode;
use mesh_api::status::{ClusterSummary, Problem, ProblemKind, Severity, StackSummary, Status};

use crate::client::Client;
use crate::error::CliError;
use crate::output::template::formatted;
use crate::output::text::{ago, plural, printable};
use crate::output::{Output, table};

/// Arguments of `meshctl status`.
#[derive(Debug, Args)]
#[command(
    after_help = "The exit status is 1 if something is broken, or if the node is a worker, which cannot check the cluster. Advice does not count. `meshctl doctor` adds active \
         tests.\n\nExamples:\n  meshctl status\n  meshctl status --format '{{range .Problems}}{{.Kind}} {{end}}'"
)]
pub struct StatusArgs {
    /// Format output as 'json' or using a Go template, such as '{{.Cluster.Leader}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// The message for a status that has no more than one node's own problems.
pub const ONLY_THIS_NODE: &str =
    "Only this node was checked. Run the command on a manager to check the cluster.";

/// The warning above a status that may be out of date.
const LAST_KNOWN: &str = "This is the state that this manager last knew.";

/// Maximum number of addresses of a stack, and of consequences of a problem, that `status` prints.
const LINES_MAX: usize = 6;
/// The indentation of the lines that follow a problem's first line.
const INDENT: &str = "          ";

/// Returns the cluster's `status` or `diagnostics`. On a worker or without a leader, returns what this node knows.
pub async fn fetch(client: &Client, name: &str) -> Result<Status, CliError> {
    let error = match client.http().get(&format!("/mesh/v1/cluster/{name}")).await {
        Err(error @ CliError::Daemon { status: 503, .. }) => error,
        result => return result,
    };
    let Ok(mut status) = client.http().get::<Status>(&format!("/mesh/v1/{name}")).await else {
        return Err(error);
    };
    if let CliError::Daemon { code, message, .. } = error
        && code != Some(ErrorCode::NotManager)
        && status.cluster.is_none()
    {
        let cause = format!("not checked: {message}");
        status.problems.insert(
            0,
            Problem::new(ProblemKind::Quorum, Severity::Critical, cause, "meshctl node ls"),
        );
    }
    Ok(status)
}

/// Prints `status` with a Go template, or as JSON.
pub fn print_formatted(status: &Status, format: &str, output: &mut Output) -> Result<(), CliError> {
    let value = serde_json::to_value(status).map_err(|error| CliError::Output(error.into()))?;
    Ok(output.line(&formatted::<Status>(format, &value)?)?)
}

/// Fails if `status` has a problem that is more than advice.
pub fn verdict(status: &Status) -> Result<(), CliError> {
    match status.broken() {
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "{} found",
            plural(count as u64, "problem")
        ))),
    }
}

/// Prints the cluster, the stacks and the problems. Fails if something is broken, or if the cluster was not checked.
pub async fn run(args: &StatusArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let status = fetch(client, "status").await?;
    match &args.format {
        Some(format) => print_formatted(&status, format, output)?,
        None => output.raw(&describe(&status, Timestamp::now()))?,
    }
    if status.cluster.is_none() {
        return Err(CliError::Failed(ONLY_THIS_NODE.to_owned()));
    }
    verdict(&status)
}

fn describe(status: &Status, now: Timestamp) -> String {
    let has_problem = |kind| status.problems.iter().any(|it| it.kind == kind);
    let is_stale = has_problem(ProblemKind::StaleView);
    let mut parts = Vec::from_iter(status.cluster.as_ref().map(|cluster| match &cluster.leader {
        None => format!("Cluster: no leader. {LAST_KNOWN}\n"),
        Some(leader) if is_stale => format!(
            "Cluster: leader {} cannot store changes. {LAST_KNOWN}\n",
            printable(leader)
        ),
        Some(leader) => describe_cluster(cluster, leader, has_problem(ProblemKind::Rehearsal)),
    }));
    if !status.stacks.is_empty() {
        let is_current = !is_stale && status.cluster.as_ref().is_some_and(|it| it.leader.is_some());
        let header = ["STACK", "REVISION", "SERVICES", "STATE", "ADDRESSES"]
            .map(str::to_owned)
            .to_vec();
        let rows = status
            .stacks
            .iter()
            .flat_map(|stack| stack_rows(stack, is_current));
        parts.push(table::render([header].into_iter().chain(rows)));
    }
    if !status.problems.is_empty() {
        parts.push(
            status
                .problems
                .iter()
                .map(|it| describe_problem(it, LINES_MAX, now))
                .collect(),
        );
    }
    if status.broken() == 0 && status.cluster.is_some() {
        parts.push("No problems.\n".to_owned());
    }
    parts.join("\n")
}

fn describe_cluster(cluster: &ClusterSummary, leader: &str, is_rehearsal: bool) -> String {
    let ClusterSummary {
        nodes,
        ready_nodes,
        managers,
        reachable_managers,
        ..
    } = cluster;
    let webhook = match (cluster.has_webhook, is_rehearsal) {
        (true, false) => "on",
        (true, true) => "paused",
        (false, _) => "off (see `meshctl notify`)",
    };
    format!(
        "Cluster: {ready_nodes}/{nodes} nodes ready, {reachable_managers}/{managers} managers reachable, leader {}, \
         notifications {webhook}\n",
        printable(leader)
    )
}

/// Returns a row for `stack`, and one for each of its further addresses.
fn stack_rows(stack: &StackSummary, is_current: bool) -> Vec<Vec<String>> {
    let state = match stack.severity {
        Some(severity) => severity.to_string(),
        None if !is_current => "unknown".to_owned(),
        None if stack.is_stopped => "stopped".to_owned(),
        None if stack.ready_services < stack.services => "in progress".to_owned(),
        None => "ok".to_owned(),
    };
    let more = stack.addresses.len().saturating_sub(LINES_MAX);
    let mut addresses = stack
        .addresses
        .iter()
        .take(LINES_MAX)
        .cloned()
        .chain((more > 0).then(|| format!("and {more} more")));
    let first = vec![
        if stack.name.is_empty() {
            "(no stack)".to_owned()
        } else {
            stack.name.clone()
        },
        stack.revision.map_or_else(|| "-".to_owned(), |it| it.to_string()),
        format!("{}/{}", stack.ready_services, stack.services),
        state,
        addresses.next().unwrap_or_else(|| "-".to_owned()),
    ];
    [first]
        .into_iter()
        .chain(addresses.map(|it| [vec![String::new(); 4], vec![it]].concat()))
        .collect()
}

/// Formats `problem` with up to `consequences_max` of its consequences.
pub fn describe_problem(problem: &Problem, consequences_max: usize, now: Timestamp) -> String {
    let label = problem.severity.to_string().to_uppercase();
    let mut lines = vec![format!("{label:0$}{problem}", INDENT.len())];
    lines.extend((!problem.detail.is_empty()).then(|| format!("{INDENT}Error: {}", problem.detail)));
    lines.extend(
        problem
            .consequences
            .iter()
            .take(consequences_max)
            .map(|it| format!("{INDENT}{}", problem.describe_consequence(it))),
    );
    if let Some(more @ 1..) = problem.consequences.len().checked_sub(consequences_max) {
        lines.push(format!("{INDENT}- and {more} more; `meshctl doctor` lists them"));
    }
    let has_start = problem.severity > Severity::Advice && !problem.since.is_empty();
    let since = if has_start {
        format!("First seen {}. ", ago(&problem.since, now))
    } else {
        String::new()
    };
    lines.extend((!problem.next.is_empty()).then(|| format!("{INDENT}{since}Next: {}", problem.next)));
    lines.iter().map(|line| printable(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use mesh_api::status::SubjectKind;

    use super::*;

    fn shop(problems: Vec<Problem>) -> Status {
        let cluster = ClusterSummary {
            leader: Some("n1".to_owned()),
            nodes: 3,
            ready_nodes: 2,
            managers: 1,
            reachable_managers: 1,
            has_webhook: true,
        };
        let stack = StackSummary {
            name: "shop".to_owned(),
            revision: Some(4),
            services: 2,
            ready_services: 1,
            is_stopped: false,
            severity: problems.first().map(|it| it.severity),
            addresses: vec![
                "shop_web: https://shop.test".to_owned(),
                "shop_web: port 80/tcp".to_owned(),
            ],
        };
        Status {
            cluster: Some(cluster),
            stacks: vec![stack],
            problems,
            paths: Vec::new(),
        }
    }

    #[test]
    fn stopped_stack_is_not_ok() {
        let stack = StackSummary {
            is_stopped: true,
            ..StackSummary::default()
        };
        assert_eq!(stack_rows(&stack, true)[0][3], "stopped");
    }

    #[test]
    fn status_shows_cause_before_consequences() {
        let problem = |cause| Problem::new(ProblemKind::NodeDown, Severity::Critical, cause, "start it");
        let down = Problem {
            since: "2027-01-01T00:00:00Z".to_owned(),
            consequences: vec![
                problem("is\ndown").of(SubjectKind::Service.named("shop_db")),
                problem("is a manager").of(SubjectKind::Node.named("n3")),
            ],
            ..problem("is down").of(SubjectKind::Node.named("n3"))
        };
        let status = shop(vec![down]);
        assert_eq!(
            describe(&status, "2027-01-01T00:02:00Z".parse().unwrap()),
            "Cluster: 2/3 nodes ready, 1/1 managers reachable, leader n1, notifications on

STACK     REVISION   SERVICES   STATE      ADDRESSES
shop      4          1/2        critical   shop_web: https://shop.test
                                           shop_web: port 80/tcp

CRITICAL  node n3: is down
          - service shop_db: is down
          - is a manager
          First seen 2 minutes ago. Next: start it
"
        );
        assert_eq!(verdict(&status).unwrap_err().exit_status(), 1);
        let rehearsal = shop(vec![Problem {
            kind: ProblemKind::Rehearsal,
            ..status.problems[0].clone()
        }]);
        assert!(describe(&rehearsal, Timestamp::UNIX_EPOCH).contains(", notifications paused\n"));
    }

    #[test]
    fn stale_view_shows_no_stack_as_ok() {
        let mut status = shop(vec![Problem::new(
            ProblemKind::StaleView,
            Severity::Critical,
            "is stale",
            "look",
        )]);
        status.stacks[0].severity = None;
        status.stacks[0].ready_services = 2;
        let shown = describe(&status, Timestamp::UNIX_EPOCH);
        assert!(
            shown.contains(LAST_KNOWN) && shown.contains("2/2        unknown"),
            "{shown}"
        );
    }

    #[test]
    fn advice_does_not_fail_status() {
        let status = shop(vec![Problem::new(
            ProblemKind::Exposure,
            Severity::Advice,
            "is open",
            "close it",
        )]);
        assert!(verdict(&status).is_ok() && describe(&status, Timestamp::now()).ends_with("No problems.\n"));
    }
}
