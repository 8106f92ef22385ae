//! Fuzz targets for the code that parses untrusted bytes. No input may cause a panic, a hang or excessive memory use.
//!
//! `make fuzz` runs the targets with libFuzzer, and `make test` replays the inputs in `corpus`. After fixing a crash,
//! add its input to the target's directory there.

#![allow(
    clippy::unwrap_used,
    reason = "a panic is how a fuzz target reports a failure"
)]

mod route;

use std::io;
use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use mesh_api::decode::decode;
use mesh_api::engine::filter::Filters;
use mesh_archive::{Ownership, Root, Unpack};
use mesh_compose::{Compose, LoadContext, SourceFile};
use mesh_core::command::{JoinNode, create_network, create_service, join_node};
use mesh_core::store::{Store, Transaction};
use mesh_core::testing::{Seeded, VirtualCluster, join_request};
use mesh_dns::server::{Action, Resolver, Transport};
use mesh_dns::table::{Client, NameKind, NameTarget, Table, Zone};
use mesh_encryption::framing::{Decoder, Encoder, FRAME_MAX, MTU_MIN, WIREGUARD_OVERHEAD};
use mesh_identity::{CertificateAuthority, JoinToken, TrustBundle, UnlockKey};
use mesh_model::assignment::{AssignmentSet, AssignmentUpdate};
use mesh_model::id::{ClusterId, NodeId, TaskId};
use mesh_model::object::TaskStatus;
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::{AgentMessage, JoinRequest, agent_message};
use prost::Message;

/// A fuzz target. It returns whether the input was valid, so that a test can check that each corpus gets past the
/// parser.
pub type Target = fn(&[u8]) -> bool;

/// The targets, each with the name of its corpus directory.
pub const TARGETS: [(&str, Target); 11] = [
    ("api", api),
    ("backup", backup),
    ("compose", compose),
    ("dns", dns),
    ("image", image),
    ("raft", raft),
    ("route", route::route),
    ("rpc", rpc),
    ("token", token),
    ("tunnel", tunnel),
    ("volume", volume),
];

const NOW: Timestamp = Timestamp(2_000_000_000);

static STORE: LazyLock<Store> = LazyLock::new(|| VirtualCluster::new(2, 1).store);

/// Encodes and decodes `transaction` as Raft does, and applies it to a copy of the store. Panics if a step fails.
fn commit(transaction: &Transaction) -> Store {
    let mut store = STORE.clone();
    store
        .apply(
            store.index() + 1,
            &Transaction::from_bytes(&transaction.to_bytes()).unwrap(),
        )
        .unwrap();
    store
}

/// Treats the input as each kind of request body, and as a filter parameter.
fn api(data: &[u8]) -> bool {
    let service = || {
        let spec = mesh_convert::service::spec(&decode(data).ok()?, &STORE).ok()?;
        let (id, transaction) = create_service(&STORE, spec, NOW, &mut Seeded(2)).ok()?;
        let store = commit(&transaction);
        Some(mesh_convert::service::show(store.service(id).unwrap(), &store))
    };
    let network = || {
        let spec = mesh_convert::network::spec(&decode(data).ok()?).ok()?;
        Some(commit(&create_network(&STORE, spec, NOW, &mut Seeded(2)).ok()?.1))
    };
    let accepted = [
        service().is_some(),
        network().is_some(),
        decode(data).is_ok_and(|body| mesh_convert::content::spec(&body).is_ok()),
        decode(data).is_ok_and(|body| mesh_convert::standalone::new_container(&body).is_ok()),
    ];
    drop(decode(data).map(|body| mesh_convert::node::spec(&body)));
    drop(decode(data).map(|body| mesh_convert::cluster::init_spec(&body)));
    drop(str::from_utf8(data).map(Filters::parse));
    accepted.contains(&true)
}

/// Parses the input as an encrypted cluster backup and, if that fails, as a snapshot of the store.
fn backup(data: &[u8]) -> bool {
    // Skip decryption if the header requests more than 255 KiB of memory for key derivation. Key derivation is
    // deliberately expensive and would slow down the fuzzer.
    let is_decrypted =
        data.get(8..11) == Some(&[0; 3]) && mesh_identity::backup::decrypt(data, b"correct horse").is_ok();
    is_decrypted || Store::from_snapshot(data).is_ok()
}

fn compose(data: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(data) else {
        return false;
    };
    let context = LoadContext {
        read: |_| Ok(b"A=1".into()),
        ..LoadContext::new("/stack")
    };
    Compose::read(
        &[SourceFile {
            name: "compose.yaml".to_owned(),
            text: text.to_owned(),
        }],
        &context,
        true,
    )
    .is_ok_and(|compose| {
        drop(compose.to_yaml());
        compose.stack("shop", &context).is_ok()
    })
}

/// Treats the input as a DNS query from a task, over both UDP and TCP.
fn dns(data: &[u8]) -> bool {
    const TASK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
    static RESOLVER: LazyLock<Resolver> = LazyLock::new(|| {
        let addresses = (2..200).map(|last| [10, 0, 1, last].into()).collect();
        let names = vec![("web".to_owned(), NameTarget::new(NameKind::Service, addresses))].into();
        let zones = [(
            1,
            Zone {
                network: "app".to_owned(),
                names,
                ..Zone::default()
            },
        )]
        .into();
        let clients = [(
            TASK,
            Client {
                zones: vec![1],
                ..Client::default()
            },
        )]
        .into();
        let resolver = Resolver::default();
        resolver.publish(&Table {
            version: 1,
            clients,
            zones,
            ..Table::default()
        });
        resolver
    });
    let has_records = |action| match action {
        Action::Reply(reply) => reply.get(6..8).is_some_and(|count| count != [0, 0]),
        _ => false,
    };
    [Transport::Udp, Transport::Tcp]
        .map(|transport| has_records(RESOLVER.answer(TASK.into(), transport, data)))
        .contains(&true)
}

/// Treats the input as the archive of `image load`, the single layer of `image import`, and a registry's manifest.
fn image(data: &[u8]) -> bool {
    drop(mesh_image::ManifestChain::read(
        &[String::from_utf8_lossy(data).into_owned()],
        None,
    ));
    let dir = tempfile::tempdir().unwrap();
    let store = mesh_image::Store::open(dir.path()).unwrap();
    let is_loaded = store.load(data).is_ok();
    drop(store.import(data, None, &[], ""));
    store.list().unwrap();
    is_loaded
}

/// Treats the input as a Raft message, a snapshot chunk and a log entry.
fn raft(data: &[u8]) -> bool {
    drop(mesh_raft::wire::chunks::ChunkAssembler::default().push(data));
    drop(mesh_raft::proposal::decode(data));
    drop(
        Transaction::from_bytes(data).map(|transaction| STORE.clone().apply(STORE.index() + 1, &transaction)),
    );
    mesh_raft::wire::decode(data).is_ok()
}

/// Treats the input as a sequence of decrypted messages from a peer. Then sends and receives each resulting frame.
fn tunnel(mut data: &[u8]) -> bool {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    while let [_, _, high, low, ..] = *data
        && let Some((message, rest)) = data.split_at_checked(u16::from_be_bytes([high, low]).max(1).into())
    {
        if let Some(control) = decoder.add(&mut message.to_vec(), |frame| frames.push(frame.to_vec())) {
            let mut copy = Encoder::default().control(&control, 0).to_vec();
            // The encoder pads a shorter message.
            assert!(message.len() < 20 || Decoder::default().add(&mut copy, |_| ()) == Some(control));
        }
        data = rest;
    }
    decoder.flush(|frame| frames.push(frame.to_vec()));
    for frame in &frames {
        assert!(frame.len() <= FRAME_MAX);
        let (mut decoder, mut sent) = (Decoder::default(), 0);
        Encoder::default().split(frame, MTU_MIN, |message| {
            sent += message.len() + WIREGUARD_OVERHEAD;
            assert!(message.len() < MTU_MIN.into() && sent <= 2 * frame.len().max(4096));
            decoder.add(&mut message.to_vec(), |copy| assert_eq!(copy.len(), frame.len()));
        });
    }
    !frames.is_empty()
}

/// Treats the input as the messages that nodes and managers exchange, and as the values inside those messages.
fn rpc(data: &[u8]) -> bool {
    let join = |description| {
        let joined = join_node(
            &STORE,
            JoinNode {
                description,
                ..join_request(9)
            },
            NOW,
        );
        joined.map(|transaction| commit(&transaction)).is_ok()
    };
    let has_joined =
        JoinRequest::decode(data).is_ok_and(|request| open("", request.description.as_ref()).is_ok_and(join));
    match AgentMessage::decode(data).ok().and_then(|message| message.kind) {
        Some(agent_message::Kind::Hello(hello)) => drop(open("", hello.description.as_ref()).map(join)),
        Some(agent_message::Kind::Statuses(it)) => {
            drop(open::<Vec<(TaskId, TaskStatus)>>("", it.statuses.as_ref()));
        }
        _ => {}
    }
    drop(mesh_encoding::decode::<Vec<(TaskId, TaskStatus)>>(data));
    if let Ok(update) = mesh_encoding::decode::<AssignmentUpdate>(data) {
        return AssignmentSet::default().apply_update(&mut 0, update).is_ok();
    }
    has_joined
        || mesh_encoding::decode::<AssignmentSet>(data)
            .map(|set| set.digest())
            .is_ok()
}

/// Treats the input as a join token, an unlock key, a trust bundle and a certificate request.
fn token(data: &[u8]) -> bool {
    const CLUSTER: ClusterId = ClusterId::from_bits(1);
    static AUTHORITY: LazyLock<CertificateAuthority> =
        LazyLock::new(|| CertificateAuthority::create(CLUSTER, SystemTime::now()).unwrap());
    let Ok(text) = str::from_utf8(data) else {
        return false;
    };
    drop((text.parse::<UnlockKey>(), TrustBundle::from_pem(text)));
    let subject = (NodeId::from_bits(1), Role::Worker, CLUSTER);
    AUTHORITY
        .issue(text, subject, SystemTime::now(), Duration::from_hours(1))
        .is_ok()
        || text.parse::<JoinToken>().is_ok()
}

/// Treats the input as a tar archive for `cp` and `volume restore`, and as the data that each of the two nodes receives
/// during a volume move.
fn volume(data: &[u8]) -> bool {
    let copied = tempfile::tempdir().unwrap();
    let root = &Root::open(copied.path()).unwrap();
    drop(
        Unpack {
            root,
            directory: "/".as_ref(),
            name: None,
            ownership: Ownership::Archive,
        }
        .run(data),
    );
    let dir = tempfile::tempdir().unwrap();
    let digests = mesh_archive::volume::Digests::default;
    drop(mesh_archive::volume::write_changes(
        dir.path(),
        (&digests(), None),
        data,
        io::sink(),
        drop,
    ));
    mesh_archive::volume::apply_changes(dir.path(), &digests(), data).is_ok()
        || mesh_archive::volume::read_tar(dir.path(), data).is_ok()
}

#[cfg(test)]
mod needs_root {
    use std::fs;
    use std::path::Path;

    #[test]
    fn corpora_replay_without_panic() {
        for (name, target) in super::TARGETS {
            let files =
                fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name)).unwrap();
            let inputs = files.map(|file| fs::read(file.unwrap().path()).unwrap());
            // Generate one input, because the stored ones become invalid when an unreleased format changes.
            let generated = (name == "rpc").then(|| mesh_encoding::encode(&super::AssignmentSet::default()));
            let accepted = inputs.chain(generated).filter(|input| target(input)).count();
            assert!(accepted > 0, "the corpus of {name} has no valid input");
        }
    }
}
