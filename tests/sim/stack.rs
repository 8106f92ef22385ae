//! Deploys and rolls back one stack. A client builds its change on any manager's store and does not wait for the result,
//! so changes overlap each other and the faults.

use mesh_core::command::stack::{Deployment, Options, REVISIONS_MAX};
use mesh_core::status::rollout::{Observer, State};
use mesh_core::store::{Store, Transaction};
use mesh_core::testing::service_spec;
use mesh_model::object::{Member, TaskState};
use mesh_model::spec::{FailureAction, UpdateOrder};
use mesh_model::time::Timestamp;

use crate::rng::Rng;

const STACK: &str = "shop";
const REPLICAS: u32 = 2;

/// Builds a deployment with new images for some services, or a rollback to any kept revision.
pub fn next_change(store: &Store, now: Timestamp, rng: &mut Rng, number: u64) -> Option<Transaction> {
    let options = Options {
        stack: STACK.to_owned(),
        prune: true,
        ..Options::default()
    };
    let kept: Vec<_> = store.revisions(STACK).map(|it| it.number).collect();
    let plan = if rng.chance(400) {
        let to = *rng.pick(&kept)?;
        Deployment::new(store, &options, now, rng).roll_back(Some(to))
    } else {
        let names = &["shop_api", "shop_web", "shop_worker"][..if rng.chance(300) { 3 } else { 2 }];
        let members = names.iter().map(|name| {
            let mut spec = service_spec(name, REPLICAS);
            spec.task.container.image = format!("app:{}", if rng.chance(600) { number } else { 0 });
            spec.task.restart.delay /= 10;
            // Tasks fail at random, and the cluster must converge nevertheless.
            spec.update.failure_action = FailureAction::Continue;
            spec.update.monitor /= 10;
            spec.update.order = if rng.chance(500) {
                UpdateOrder::StartFirst
            } else {
                UpdateOrder::StopFirst
            };
            spec.rollback = spec.update;
            Member {
                spec,
                keeps_scale: false,
            }
        });
        let members = members.collect();
        Deployment::new(store, &options, now, rng).deploy(members, String::new())
    };
    store
        .cluster()
        .map(|_| plan.expect("the stack is valid").transaction)
}

/// Checks that the services are exactly those of the current revision, and that a reported success is true.
pub fn check(store: &Store) -> Result<(), &'static str> {
    let require = |holds: bool, what| if holds { Ok(()) } else { Err(what) };
    let services = || store.stack_services(STACK);
    let Some(current) = store.revisions(STACK).next_back() else {
        return require(services().next().is_none(), "services exist without a revision");
    };
    let is_stored = |members: &[Member]| {
        members.len() == services().count()
            && members
                .iter()
                .all(|member| services().any(|it| it.spec == member.spec))
    };
    require(is_stored(&current.members), "the revision is stored partly")?;
    require(
        store.revisions(STACK).count() <= REVISIONS_MAX,
        "too many revisions are kept",
    )?;
    let restored = store
        .revisions(STACK)
        .find(|it| Some(it.number) == current.restores);
    require(
        restored.is_none_or(|it| is_stored(&it.members)),
        "the rollback has not restored its revision",
    )?;
    let all_match = services().all(|service| {
        let live = || {
            store
                .service_tasks(service.id)
                .filter(|it| it.should_run() && !it.status.state.is_final())
        };
        live().count() >= REPLICAS as usize
            && live().all(|it| {
                it.status.state == TaskState::Running
                    && it.spec.container.image == service.spec.task.container.image
            })
    });
    let state = Observer::new(current.since)
        .stack_rollout(store, current, Timestamp(u64::MAX))
        .state;
    require(
        all_match || !matches!(state, State::Complete(_) | State::Monitoring),
        "success is reported too early",
    )
}
