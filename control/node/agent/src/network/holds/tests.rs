//! Tests holds through the renderer, with the sample service `web`.

use std::time::Duration;

use mesh_dataplane::desired::PublishedPort;
use mesh_model::id::TaskId;
use mesh_model::object::AllocatedPort;

use super::*;
use crate::network::renderer::tests::Incremental;
use crate::samples::{self, WEB, change_endpoints};

const SECOND: u64 = 1_000_000_000;
const LOCAL: TaskId = TaskId::from_bits(2);

struct Node {
    set: AssignmentSet,
    facts: LocalFacts,
    renderer: Incremental,
}

impl Node {
    fn new() -> Self {
        Self {
            set: samples::set(),
            facts: samples::facts(),
            renderer: Incremental::default(),
        }
    }

    fn port(&mut self) -> PublishedPort {
        self.renderer.check(&self.set, &self.facts);
        self.renderer.network.as_ref().unwrap().state.published[0].clone()
    }

    /// Gives all tasks a state at `second`, and returns the second at which the hold ends.
    fn deadline(&mut self, second: u64, expectation: Expectation, active: bool) -> Option<u64> {
        change_endpoints(&mut self.set, |view| {
            *view = EndpointView {
                expectation,
                active,
                ..view.clone()
            }
        });
        self.renderer.now = second * SECOND;
        self.port().hold_until.map(|until| until / SECOND)
    }
}

#[test]
fn deadline_is_renewed_only_after_a_task_was_ready() {
    let mut node = Node::new();
    assert_eq!(node.deadline(0, Expectation::None, false), None);
    assert_eq!(node.deadline(1, Expectation::Replaceable, true), None);
    assert_eq!(node.deadline(10, Expectation::Replaceable, false), Some(40));
    assert_eq!(node.deadline(20, Expectation::Awaited, true), Some(40));
    assert_eq!(node.deadline(50, Expectation::Awaited, false), Some(40));
    assert_eq!(node.deadline(60, Expectation::Replaceable, true), None);
    assert_eq!(node.deadline(70, Expectation::Awaited, false), Some(100));
    node.set.services[&ServiceId::from_bits(WEB)].hold = Duration::ZERO;
    assert_eq!(node.port().hold_until, None);
}

#[test]
fn local_crash_is_held_before_leader_knows() {
    let mut node = Node::new();
    node.set.endpoints = node
        .set
        .endpoints
        .into_iter()
        .filter(|(_, view)| view.task == LOCAL)
        .collect();
    assert_eq!(node.deadline(0, Expectation::Replaceable, true), None);
    node.facts.tasks.clear();
    assert_eq!(node.port().hold_until, Some(30 * SECOND));
}

#[test]
fn starting_task_serves_only_its_host_port_while_another_is_ready() {
    let mut node = Node::new();
    change_endpoints(&mut node.set, |view| {
        view.expectation = if view.task == LOCAL {
            Expectation::Awaited
        } else {
            Expectation::Replaceable
        };
    });
    let port = node.port();
    assert_eq!((port.backends, port.hold_until), ([3].into(), None));

    let view = &mut node.set.services[&ServiceId::from_bits(WEB)].published[0];
    view.mode = PublishMode::Host;
    let PublishedView {
        published,
        target,
        protocol,
        mode,
        ..
    } = *view;
    node.set.tasks.get_mut(&LOCAL).unwrap().host_ports = vec![AllocatedPort {
        published,
        target,
        protocol,
        mode,
    }];
    let port = node.port();
    assert_eq!((port.backends, port.hold_until), ([2].into(), Some(30 * SECOND)));
}
