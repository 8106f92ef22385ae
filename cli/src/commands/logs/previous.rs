//! `logs --previous`, which shows the output of the last task that ended in each slot.

use std::collections::BTreeMap;

use jiff::Timestamp;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::task::Task;

use super::{LogFlags, LogsArgs, find_slot, print};
use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;

/// Prints the previous logs of a service, a slot or a task.
pub async fn run(
    LogsArgs { target, flags }: &LogsArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let missing = || CliError::NoSuch {
        kind: "task or service",
        name: target.clone(),
    };
    let tasks = history(target, client)
        .await
        .map_err(|error| if error.is_not_found() { missing() } else { error })?;
    print_ended(flags, target, &tasks, client, output).await
}

/// Returns the tasks of a service or slot. If `target` names a task, returns the earlier tasks in its slot.
async fn history(target: &str, client: &Client) -> Result<Vec<Task>, CliError> {
    let of_service = async |service: &str| {
        let mut filters = Filters::default();
        filters.add("service", &client.service(service).await?.id);
        client.tasks(&filters).await
    };
    match of_service(target).await {
        Err(error) if error.is_not_found() => {}
        tasks => return tasks,
    }
    let task = client
        .http()
        .get::<Task>(&format!("/tasks/{}", percent_encode(target)))
        .await;
    let (service, slot, before) = match (task, target.split_once('.')) {
        (Ok(task), _) => (task.service_id.clone(), task.slot_name(), created(&task)),
        (Err(error), Some((service, slot))) if error.is_not_found() => {
            (service.to_owned(), find_slot(slot, client).await?, Timestamp::MAX)
        }
        (Err(error), _) => return Err(error),
    };
    let mut tasks = of_service(&service).await?;
    tasks.retain(|task| task.slot_name() == slot && created(task) < before);
    Ok(tasks)
}

fn created(task: &Task) -> Timestamp {
    task.created_at.parse().unwrap_or_default()
}

/// Returns the newest task of each slot that had a container and has ended.
fn last_ended(tasks: &[Task]) -> Vec<&Task> {
    let has_ended = |task: &&Task| {
        matches!(task.status.state.as_str(), "complete" | "failed" | "shutdown")
            && task
                .status
                .container_status
                .as_ref()
                .is_some_and(|container| !container.container_id.is_empty())
    };
    let mut ended: Vec<_> = tasks.iter().filter(has_ended).collect();
    ended.sort_by_key(|task| created(task));
    let slots = ended
        .into_iter()
        .map(|task| ((&task.service_id, task.slot, task.slot_name()), task));
    slots.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Prints the log of the last ended task in each slot. Fails if `tasks` has no such task, or a log is incomplete.
pub async fn print_ended(
    flags: &LogFlags,
    target: &str,
    tasks: &[Task],
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let (ended, mut result) = (last_ended(tasks), Ok(()));
    if ended.is_empty() {
        return Err(CliError::Failed(format!(
            "{target} has no previous task in the task history; omit --previous"
        )));
    }
    for task in ended {
        result = result.and(print(flags, &flags.path(&format!("/tasks/{}", task.id)), client, output).await);
    }
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn newest_ended_task_of_each_slot_is_selected() {
        let history = [
            (1, 2, "failed"),
            (1, 1, "failed"),
            (1, 3, "rejected"),
            (1, 4, "running"),
            (2, 5, "shutdown"),
        ];
        let tasks = history.map(|(slot, second, state)| {
            let status = json!({"State": state, "ContainerStatus": {"ContainerID": "c"}});
            let task =
                json!({"Slot": slot, "CreatedAt": format!("2026-01-01T00:00:0{second}Z"), "Status": status});
            serde_json::from_value(task).unwrap()
        });
        assert_eq!(last_ended(&tasks), [&tasks[0], &tasks[4]]);
    }
}
