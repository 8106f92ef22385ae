//! Withdraws tasks from the other nodes' load balancers without a manager.
//!
//! Each node lists its tasks that have started but do not serve, and its replies to probes carry that list. The list is
//! normally empty, because the managers soon remove the endpoints of a task that has ended. A list can only take traffic
//! away, and only from the tasks of the node that sent it.

use std::collections::BTreeMap;

use mesh_dataplane::{ProbeResults, Withdrawal, Withdrawals};
use mesh_model::assignment::AssignmentSet;
use mesh_model::id::NodeId;
use mesh_model::object::{EndpointId, TaskEndpoint, TaskState};

use crate::network::facts::WithdrawnTasks;
use crate::tasks::state_machine::{Process, TaskRun};

/// One of this node's tasks.
pub(crate) struct OwnTask<'a> {
    pub endpoints: &'a [TaskEndpoint],
    pub withdrawal: Option<Withdrawal>,
}

/// Returns the reason to withdraw a local task, if there is one. `reported` is the state in the task's status, which
/// stays `Running` while the node restarts the task.
///
/// A task that starts for the first time is left to the managers, so that an old report cannot delay its traffic.
pub(crate) fn of_run(run: &TaskRun, reported: TaskState) -> Option<Withdrawal> {
    let is_first_start = reported < TaskState::Running && !run.process.has_ended();
    if is_first_start || (run.state == TaskState::Running && run.serves()) {
        return None;
    }
    let runs = matches!(run.process, Process::Running { .. }) && !run.state.is_final();
    if runs && (run.serves() || run.is_failing()) {
        Some(Withdrawal::Unready)
    } else {
        Some(Withdrawal::Stopped)
    }
}

/// Returns this node's report about its `tasks`. It omits the endpoints that the managers have already withdrawn.
///
/// `knows_all_tasks` is whether the node runs no other task, and has no manager that could assign one. If such a node
/// runs nothing, as after a boot, it withdraws every endpoint. That includes the tasks that its saved state lacks.
pub(crate) fn own<'a>(
    set: &AssignmentSet,
    tasks: impl Iterator<Item = OwnTask<'a>>,
    knows_all_tasks: bool,
) -> Withdrawals {
    let mut endpoints = BTreeMap::new();
    let mut runs_nothing = knows_all_tasks;
    for task in tasks {
        for endpoint in task.endpoints {
            runs_nothing &= task.withdrawal == Some(Withdrawal::Stopped);
            let is_listed = || set.endpoints.get(&endpoint.id).is_some_and(|view| !view.leaves);
            if task.withdrawal.is_none() || is_listed() {
                endpoints.insert(endpoint.id.0, task.withdrawal);
            }
        }
    }
    if runs_nothing {
        Withdrawals::all()
    } else {
        Withdrawals::of(&endpoints)
    }
}

/// Returns the tasks that the peers of the node `own` have withdrawn. Ignores what a peer reports about other nodes.
pub(crate) fn of_peers(set: &AssignmentSet, own: NodeId, probed: &ProbeResults) -> WithdrawnTasks {
    let mut tasks = WithdrawnTasks::new();
    for (node, peer) in set.peers.iter().filter(|(node, _)| **node != own) {
        let Some(result) = probed.get(&peer.address) else {
            continue;
        };
        for (ids, withdrawal) in result.withdrawals.ranges() {
            let views = set
                .endpoints
                .range(EndpointId(*ids.start())..=EndpointId(*ids.end()));
            let of_peer = views.filter(|(_, view)| view.node == *node);
            tasks.extend(of_peer.map(|(_, view)| ((view.service, view.task), *withdrawal)));
        }
    }
    tasks
}

#[cfg(test)]
mod tests {
    use mesh_dataplane::ProbeResult;
    use mesh_dataplane::Withdrawal::{Stopped, Unready};
    use mesh_model::id::{ServiceId, TaskId};
    use mesh_model::object::Health;

    use super::*;
    use crate::helpers::upstream::upstream;
    use crate::network::desired_network::desired_state;
    use crate::network::dns_table::dns_table;
    use crate::samples::{self, FRONT, HERE, THERE, WEB, address, net};
    use crate::tasks::state_machine::{EndpointPhase, Wanted};

    #[test]
    fn task_is_withdrawn_from_its_end_until_it_serves_again() {
        use TaskState::{Failed, Running, Starting};
        let alive = Process::Running { pid: 1 };
        for (reported, state, process, health, expected) in [
            (Starting, Starting, alive, Health::Starting, None),
            (Running, Running, alive, Health::None, None),
            (Running, Running, alive, Health::Failing, Some(Unready)),
            (Running, Running, Process::Gone, Health::None, Some(Stopped)),
            (
                Failed,
                Failed,
                Process::Exited { code: 1 },
                Health::None,
                Some(Stopped),
            ),
            (Running, Starting, Process::None, Health::None, Some(Stopped)),
            (Running, Starting, alive, Health::Starting, Some(Unready)),
        ] {
            let run = TaskRun {
                state,
                process,
                health,
                endpoint_phase: EndpointPhase::Attached,
                ..TaskRun::new(Wanted::Running)
            };
            assert_eq!(of_run(&run, reported), expected, "{run:?}");
        }
    }

    #[test]
    fn task_that_a_reboot_has_ended_is_withdrawn() {
        let run = TaskRun::adopted(Wanted::Running, TaskState::Running, None);
        assert_eq!(of_run(&run, TaskState::Running), Some(Stopped));
    }

    #[test]
    fn report_lists_only_what_the_managers_still_advertise() {
        let task = samples::task(2, 1);
        let report = |set: &AssignmentSet, withdrawal, knows_all_tasks| {
            let endpoints = &task.endpoints;
            own(
                set,
                [OwnTask {
                    endpoints,
                    withdrawal,
                }]
                .into_iter(),
                knows_all_tasks,
            )
        };
        let mut set = samples::set();
        assert_eq!(report(&set, None, true).ranges(), []);
        assert_eq!(report(&set, Some(Unready), true).ranges(), [(2..=102, Unready)]);
        assert_eq!(report(&set, Some(Stopped), false).ranges(), [(2..=102, Stopped)]);
        assert_eq!(report(&set, Some(Stopped), true), Withdrawals::all());
        set.endpoints.remove(&EndpointId(2));
        set.endpoints[&EndpointId(102)].leaves = true;
        assert_eq!(report(&set, Some(Stopped), false).ranges(), []);
    }

    #[test]
    fn peer_withdraws_only_its_own_tasks() {
        let set = samples::set();
        let result = ProbeResult {
            reachability: None,
            withdrawals: Withdrawals::all(),
        };
        let probed = [(set.peers[&NodeId::from_bits(THERE)].address, result)].into();
        assert_eq!(
            of_peers(&set, NodeId::from_bits(HERE), &probed),
            [((ServiceId::from_bits(WEB), TaskId::from_bits(3)), Stopped)].into()
        );
    }

    #[test]
    fn withdrawn_task_leaves_every_load_balancer() {
        // Task 2 runs on this node, and task 3 on the peer.
        let cases: [(_, _, &[u8]); 4] = [
            (Stopped, true, &[2]),
            (Stopped, false, &[]),
            (Unready, true, &[2]),
            (Unready, false, &[3]),
        ];
        let set = samples::set();
        let web = ServiceId::from_bits(WEB);
        for case @ (withdrawal, serves_here, tasks) in cases {
            let mut facts = samples::facts();
            facts.withdrawn.insert((web, TaskId::from_bits(3)), withdrawal);
            facts.tasks.get_mut(&TaskId::from_bits(2)).unwrap().serving = serves_here;
            let ids = |base: u32| tasks.iter().map(|task| base + u32::from(*task)).collect();
            let addresses: Vec<_> = tasks.iter().map(|task| address(1, *task)).collect();

            let state = desired_state(&set, &facts);
            let vip = state.vips.iter().find(|vip| vip.vni == 4097).unwrap();
            assert_eq!(vip.backends, ids(100), "{case:?}");
            assert_eq!(state.published[0].backends, ids(0), "{case:?}");
            let is_redirected = state
                .kept_addresses
                .iter()
                .any(|it| it.given_up.contains(&address(1, 3)));
            assert_eq!(is_redirected, withdrawal == Stopped, "{case:?}");

            let table = dns_table(&set, &facts, 1);
            assert_eq!(
                table.zones[&4097].names["tasks.web"].addresses, addresses,
                "{case:?}"
            );

            let endpoints = set.endpoints.keys().copied().collect();
            let proxied = upstream(
                &set,
                &facts,
                web,
                &set.services[&web],
                net(FRONT),
                Some(&endpoints),
            );
            let used = proxied
                .backends
                .iter()
                .filter(|it| it.role != mesh_proxy::forward::Role::Draining);
            assert_eq!(
                used.map(|it| it.address).collect::<Vec<_>>(),
                addresses,
                "{case:?}"
            );
        }
    }
}
