use mesh_core::store::{Expect, Object, Transaction, Write};
use mesh_model::object::{ManagerStatus, Meta, Node, NodeDescription, NodeState, NodeStatus};
use mesh_model::spec::NodeSpec;
use mesh_model::time::Timestamp;

use super::*;

const MANAGER: NodeId = NodeId::from_bits(1);
const ENTERING: NodeId = NodeId::from_bits(2);
const WORKER: NodeId = NodeId::from_bits(3);
const ANONYMOUS: NodeId = NodeId::from_bits(4);

/// Returns a store in which [`MANAGER`] has the Raft ID 7.
fn store() -> Store {
    let addr = std::net::Ipv4Addr::LOCALHOST.into();
    let status = NodeStatus {
        is_data_path_unproven: false,
        assigned_number: None,
        nat_addr: None,
        silence: mesh_model::object::Silence::default(),
        awaits_adoption: false,
        state: NodeState::Unknown,
        message: String::new(),
        addr,
        data_path_addr: addr,
        replace_at: None,
    };
    let known = ManagerStatus {
        raft_id: 7,
        addr: ([127, 0, 0, 1], 2377).into(),
    };
    let nodes = [
        (MANAGER, NodeRole::Manager, Some(known)),
        (ENTERING, NodeRole::Manager, None),
        (WORKER, NodeRole::Worker, None),
    ];
    let writes = nodes.into_iter().map(|(id, role, manager)| {
        let node = Node {
            id,
            meta: Meta::default(),
            spec: NodeSpec {
                role,
                ..NodeSpec::default()
            },
            description: NodeDescription::default(),
            status: status.clone(),
            manager,
            issuer: [0; 32],
        };
        Write::Put {
            object: Object::Node(Arc::new(node)),
            expect: Expect::New,
        }
    });
    let transaction = Transaction {
        at: Timestamp(1),
        writes: writes.collect(),
    };
    let mut store = Store::default();
    store.apply(1, &transaction).unwrap();
    store
}

fn check_sender(node: NodeId, from: u64, leader: Option<u64>) -> Result<(), SenderRefused> {
    admit(&store(), &Members::default(), leader, node, from)
}

#[test]
fn node_cannot_send_messages_with_raft_id_of_another_node() {
    assert_eq!(check_sender(MANAGER, 7, Some(5)), Ok(()));
    for other in [ENTERING, WORKER, ANONYMOUS] {
        for leader in [None, Some(5), Some(7)] {
            assert_eq!(
                check_sender(other, 7, leader),
                Err(SenderRefused::WrongNode { from: 7 })
            );
        }
    }
}

#[test]
fn unknown_raft_id_is_accepted_only_from_manager_that_is_joining() {
    assert_eq!(check_sender(ENTERING, 9, Some(5)), Ok(()));
    for node in [MANAGER, WORKER, ANONYMOUS] {
        assert_eq!(
            check_sender(node, 9, Some(5)),
            Err(SenderRefused::UnknownId { from: 9 })
        );
    }
}

#[test]
fn message_from_unknown_raft_id_is_rejected_if_another_manager_is_leader() {
    assert_eq!(check_sender(ANONYMOUS, 9, None), Ok(()));
    assert_eq!(
        check_sender(ANONYMOUS, 9, Some(9)),
        Ok(()),
        "the sender should still be accepted once it is the leader"
    );
    assert_eq!(
        check_sender(ANONYMOUS, 9, Some(5)),
        Err(SenderRefused::UnknownId { from: 9 })
    );
}
