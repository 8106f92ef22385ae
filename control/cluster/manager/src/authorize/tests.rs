//! Tests the authorization decision for each kind of call and caller.

use std::sync::Arc;

use mesh_core::command::{InitCluster, JoinNode, init_cluster, join_node};
use mesh_core::store::{Expect, Key, Object, Transaction, Write};
use mesh_identity::MAX_CLOCK_SKEW;
use mesh_model::object::{ManagerStatus, NodeDescription};
use mesh_model::secret::SecretString;
use mesh_model::spec::{ClusterSpec, NodeSpec};
use mesh_model::time::Timestamp;
use mesh_rpc::entropy::SystemEntropy;
use tonic::Code;

use super::*;

const CLUSTER: ClusterId = ClusterId::from_bits(1);
const NOW: UnixSeconds = UnixSeconds(1_000_000);
const JOIN: &str = "/mesh.v1.Join/Join";
const SESSION: &str = "/mesh.v1.Dispatcher/Session";
const ENTER: &str = "/mesh.v1.Managers/Enter";
const MESSAGES: &str = "/mesh.v1.Raft/Messages";
const API: &str = "/mesh.api/services";

fn joining(number: u8, role: Role) -> JoinNode {
    let raft_id = u64::from(number);
    JoinNode {
        id: id(number),
        spec: NodeSpec {
            role,
            ..NodeSpec::default()
        },
        description: NodeDescription {
            hostname: format!("n{number}"),
            ..NodeDescription::default()
        },
        addr: [192, 0, 2, number].into(),
        data_path_addr: [192, 0, 2, number].into(),
        source: None,
        manager: (role == Role::Manager).then(|| ManagerStatus {
            raft_id,
            addr: ([192, 0, 2, number], 2377).into(),
        }),
        issuer: [1; 32],
    }
}

fn id(number: u8) -> NodeId {
    NodeId::from_bits(number.into())
}

/// Returns a store with managers 1 and 2 and worker 3.
fn store() -> Store {
    let mut store = Store::default();
    let init = InitCluster {
        id: CLUSTER,
        spec: ClusterSpec::default(),
        trust: String::new(),
        signer: [1; 32],
        signing_key: SecretString::default(),
        worker_token: SecretString::default(),
        manager_token: SecretString::default(),
        unlock_key: SecretString::default(),
        node: joining(1, Role::Manager),
    };
    let at = Timestamp::default();
    let first = init_cluster(&store, init, at, &mut SystemEntropy).unwrap();
    store.apply(1, &first).unwrap();
    for (index, node) in [(2, joining(2, Role::Manager)), (3, joining(3, Role::Worker))] {
        let joined = join_node(&store, node, at).unwrap();
        store.apply(index, &joined).unwrap();
    }
    store
}

fn write(store: &mut Store, write: Write) {
    let index = store.index() + 1;
    store
        .apply(
            index,
            &Transaction {
                at: Timestamp::default(),
                writes: vec![write],
            },
        )
        .unwrap();
}

fn change(store: &mut Store, number: u8, change: impl FnOnce(&mut Node)) {
    let mut node = Node::clone(store.node(id(number)).unwrap());
    change(&mut node);
    let expect = Expect::Version(node.meta.version);
    write(
        store,
        Write::Put {
            object: Object::Node(Arc::new(node)),
            expect,
        },
    );
}

fn remove(store: &mut Store, number: u8) {
    let version = store.node(id(number)).unwrap().meta.version;
    write(
        store,
        Write::Delete {
            key: Key::Node(id(number)),
            expect: Expect::Version(version),
        },
    );
}

fn certificate(number: u8, role: Role) -> PeerIdentity {
    let (not_before, not_after) = (NOW.0 - 5000, NOW.0 + 5000);
    PeerIdentity {
        node: id(number),
        role,
        cluster: CLUSTER,
        not_before,
        not_after,
    }
}

/// Returns the cluster state against which calls are authorized, with manager 1 as the leader.
fn view(store: &Store) -> View<'_> {
    View {
        cluster: CLUSTER,
        store,
        leader: Some(1),
    }
}

fn call(store: &Store, path: &str, certificate: &PeerIdentity) -> Result<Authorized, Denied> {
    admit(
        view(store),
        Call {
            path,
            certificate: Some(certificate),
            on_behalf: None,
        },
        NOW,
    )
}

fn forwarded(store: &Store, path: &str, by: &PeerIdentity, text: &str) -> Result<Authorized, Denied> {
    let header = HeaderValue::from_str(text).unwrap();
    admit(
        view(store),
        Call {
            path,
            certificate: Some(by),
            on_behalf: Some(&header),
        },
        NOW,
    )
}

fn node_of(admitted: Result<Authorized, Denied>) -> Option<NodeId> {
    admitted.unwrap().caller.map(|caller| caller.node)
}

#[test]
fn client_without_certificate_is_denied_every_rpc_except_join() {
    let nobody = |path| {
        admit(
            view(&store()),
            Call {
                path,
                certificate: None,
                on_behalf: None,
            },
            NOW,
        )
    };
    assert_eq!(node_of(nobody(JOIN)), None);
    for path in [SESSION, ENTER, MESSAGES, API] {
        assert_eq!(nobody(path), Err(Denied::Anonymous), "{path}");
    }
    for path in [
        "/",
        "/mesh.v1.Join/Leave",
        "/mesh.v1.Join/Join/",
        "/mesh.apiary",
        "/mesh.v1.Managers/",
    ] {
        assert_eq!(
            nobody(path),
            Err(Denied::Unknown {
                path: path.to_owned()
            })
        );
    }
}

#[test]
fn worker_certificate_never_grants_manager_access() {
    let mut store = store();
    let worker = certificate(3, Role::Worker);
    for wanted in [Role::Worker, Role::Manager] {
        change(&mut store, 3, |node| node.spec.role = wanted);
        assert_eq!(node_of(call(&store, SESSION, &worker)), Some(id(3)));
        for path in [ENTER, MESSAGES, API] {
            assert_eq!(call(&store, path, &worker), Err(Denied::Worker), "{path}");
        }
    }
    // The promoted node gets manager access once it has a manager certificate.
    assert_eq!(
        node_of(call(&store, ENTER, &certificate(3, Role::Manager))),
        Some(id(3))
    );
}

#[test]
fn demoted_manager_loses_access_after_leaving_raft() {
    let mut store = store();
    let manager = certificate(2, Role::Manager);
    change(&mut store, 2, |node| node.spec.role = Role::Worker);
    let authorized = call(&store, ENTER, &manager).unwrap();
    change(&mut store, 2, |node| node.manager = None);
    let demoted = Denied::Demoted { node: id(2) };
    assert_eq!(authorized.recheck(&store), Err(demoted.clone()));
    for path in [ENTER, API, MESSAGES] {
        assert_eq!(call(&store, path, &manager), Err(demoted.clone()));
    }
    assert_eq!(node_of(call(&store, SESSION, &manager)), Some(id(2)));
}

#[test]
fn raft_messages_from_unknown_managers_are_accepted_while_leader_is_unknown() {
    let store = store();
    let new = certificate(7, Role::Manager);
    let message = Call {
        path: MESSAGES,
        certificate: Some(&new),
        on_behalf: None,
    };
    for (leader, accepted) in [(Some(2), false), (Some(1), false), (Some(77), true), (None, true)] {
        let view = View {
            leader,
            ..view(&store)
        };
        assert_eq!(admit(view, message, NOW).is_ok(), accepted, "{leader:?}");
        let session = Call {
            path: SESSION,
            ..message
        };
        assert!(admit(view, session, NOW).is_err(), "{leader:?}");
    }
}

#[test]
fn removed_node_loses_access_immediately() {
    let mut store = store();
    let (worker, manager) = (certificate(3, Role::Worker), certificate(2, Role::Manager));
    let authorized = [
        (3, call(&store, SESSION, &worker).unwrap()),
        (2, call(&store, API, &manager).unwrap()),
        (
            3,
            forwarded(
                &store,
                SESSION,
                &certificate(1, Role::Manager),
                &id(3).to_string(),
            )
            .unwrap(),
        ),
    ];
    let via_manager = forwarded(&store, SESSION, &manager, &id(3).to_string()).unwrap();
    assert!(
        authorized
            .iter()
            .all(|(_, admitted)| admitted.recheck(&store).is_ok())
    );
    remove(&mut store, 3);
    remove(&mut store, 2);
    assert_eq!(
        via_manager.recheck(&store),
        Err(Denied::ForwarderNotManager { node: id(2) }),
        "the error should name the forwarding manager"
    );
    for (number, admitted) in &authorized {
        assert_eq!(
            admitted.recheck(&store),
            Err(Denied::Removed { node: id(*number) })
        );
    }
    assert_eq!(
        call(&store, SESSION, &worker),
        Err(Denied::Removed { node: id(3) })
    );
    assert_eq!(call(&store, API, &manager), Err(Denied::Removed { node: id(2) }));
    // A removed node cannot rejoin with its old certificate. It must join as a new node.
    assert_eq!(call(&store, JOIN, &worker), Err(Denied::Removed { node: id(3) }));
}

#[test]
fn expired_or_foreign_certificate_is_rejected() {
    let store = store();
    let tolerated = i64::try_from(MAX_CLOCK_SKEW.as_secs()).unwrap();
    let expires_at = NOW.0 - tolerated;
    let late = PeerIdentity {
        not_before: 0,
        not_after: expires_at,
        ..certificate(3, Role::Worker)
    };
    assert_eq!(node_of(call(&store, SESSION, &late)), Some(id(3)));
    let expired = PeerIdentity {
        not_after: expires_at - 1,
        ..late
    };
    let denied = call(&store, SESSION, &expired).unwrap_err();
    assert_eq!(
        denied,
        Denied::Expired {
            expires_at: UnixSeconds(expires_at - 1),
            now: NOW
        }
    );
    let text_of_error = denied.to_string();
    for part in [
        &UnixSeconds(expires_at - 1).to_string(),
        &NOW.to_string(),
        "swarm join --token",
    ] {
        assert!(text_of_error.contains(part), "{text_of_error}");
    }
    // An expired certificate still identifies a node that rejoins.
    assert_eq!(node_of(call(&store, JOIN, &expired)), Some(id(3)));

    let foreign = PeerIdentity {
        cluster: ClusterId::from_bits(9),
        ..certificate(1, Role::Manager)
    };
    for path in [JOIN, SESSION, ENTER, MESSAGES, API] {
        assert_eq!(call(&store, path, &foreign), Err(Denied::WrongCluster), "{path}");
    }
}

#[test]
fn certificate_that_is_not_yet_valid_can_only_be_renewed() {
    let store = store();
    let early = |number, role| PeerIdentity {
        not_before: 2 * NOW.0,
        not_after: 3 * NOW.0,
        ..certificate(number, role)
    };
    assert_eq!(node_of(call(&store, RENEW, &early(3, Role::Worker))), Some(id(3)));
    assert_eq!(
        call(&store, RENEW, &early(9, Role::Worker)),
        Err(Denied::Removed { node: id(9) })
    );
    for path in [SESSION, ENTER, MESSAGES, API] {
        assert!(
            matches!(
                call(&store, path, &early(1, Role::Manager)),
                Err(Denied::NotYetValid(_))
            ),
            "{path}"
        );
    }
}

#[test]
fn forwarded_call_gets_permissions_of_original_caller() {
    let store = store();
    let (manager, worker) = (certificate(1, Role::Manager), certificate(3, Role::Worker));
    let other = id(3).to_string();
    let admitted = forwarded(&store, SESSION, &manager, &other).unwrap();
    assert_eq!(
        (admitted.caller.map(|caller| caller.node), admitted.forwarded),
        (Some(id(3)), true)
    );
    assert_eq!(forwarded(&store, ENTER, &manager, &other), Err(Denied::Worker));
    assert_eq!(
        node_of(forwarded(&store, ENTER, &manager, &id(2).to_string())),
        Some(id(2))
    );
    assert_eq!(
        forwarded(&store, SESSION, &manager, ANONYMOUS),
        Err(Denied::Anonymous)
    );
    assert_eq!(node_of(forwarded(&store, JOIN, &manager, ANONYMOUS)), None);
    let unknown = forwarded(&store, SESSION, &manager, &id(9).to_string());
    assert_eq!(unknown, Err(Denied::Removed { node: id(9) }));
    let unreadable = forwarded(&store, SESSION, &manager, "?");
    assert_eq!(unreadable, Err(Denied::InvalidHeader { text: "?".to_owned() }));
    // A worker cannot impersonate another node: its `mesh-on-behalf-of` header is ignored.
    let own = forwarded(&store, SESSION, &worker, &id(1).to_string()).unwrap();
    assert_eq!(
        (own.caller.map(|caller| caller.node), own.forwarded),
        (Some(id(3)), false)
    );
    assert_eq!(
        node_of(forwarded(&store, JOIN, &worker, &id(1).to_string())),
        Some(id(3))
    );
}

#[test]
fn call_forwarded_by_demoted_manager_fails_with_unavailable_status() {
    let mut store = store();
    let manager = certificate(2, Role::Manager);
    change(&mut store, 2, |node| {
        (node.spec.role, node.manager) = (Role::Worker, None);
    });
    for path in [SESSION, ENTER, API] {
        let denied = forwarded(&store, path, &manager, &id(1).to_string()).unwrap_err();
        assert_eq!(denied, Denied::ForwarderNotManager { node: id(2) }, "{path}");
        assert_eq!(
            Status::from(denied).code(),
            Code::Unavailable,
            "the caller should try another manager"
        );
    }
    assert_eq!(
        node_of(call(&store, SESSION, &manager)),
        Some(id(2)),
        "the demoted node's own calls should still be accepted"
    );
}

#[test]
fn manager_certificates_are_trusted_while_store_is_empty() {
    let store = Store::default();
    let (manager, worker) = (certificate(1, Role::Manager), certificate(3, Role::Worker));
    for path in [MESSAGES, ENTER, API] {
        assert!(call(&store, path, &manager).is_ok(), "{path}");
        assert_eq!(call(&store, path, &worker), Err(Denied::Worker), "{path}");
    }
    assert_eq!(
        call(&store, SESSION, &worker),
        Err(Denied::Removed { node: id(3) })
    );
}
