//! Tests the digest (hash) of the store, and the encoding of snapshots and log entries.

use mesh_model::format::DecodeError;
use mesh_model::version::NeedsUpgrade;
use proptest::collection::vec;
use proptest::sample::Index;

use super::*;

#[test]
fn store_digest_covers_objects_versions_and_id_counters() {
    let (store, _) = small_store();
    let (mut forward, mut backward) = (store.clone(), store.clone());
    let tasks: Vec<_> = (1..=5)
        .map(|n| task(&store, n.into(), n, &format!("10.248.1.{}", 100 + n)))
        .collect();
    let at_once = |tasks: Vec<Task>| tasks.into_iter().map(|task| Write::create(task.into())).collect();
    apply(&mut forward, at_once(tasks)).unwrap();
    assert_ne!(forward.digest(), store.digest());
    let node = Object::Node(backward.node(NodeId::from_bits(2)).unwrap().clone());
    apply(
        &mut backward,
        vec![Write::Put {
            object: node,
            expect: Expect::Any,
        }],
    )
    .unwrap();
    assert_ne!(
        backward.digest(),
        store.digest(),
        "object versions are part of the digest"
    );
    let mut counted = store.clone();
    Arc::make_mut(counted.cluster.as_mut().unwrap()).next_endpoint += 1;
    assert_ne!(
        counted.digest(),
        store.digest(),
        "ID counters are part of the digest"
    );
}

#[test]
fn digest_of_empty_store_is_constant() {
    let empty = Store::default().digest();
    assert_eq!(
        empty,
        Store {
            index: 9,
            ..Store::default()
        }
        .digest()
    );
    assert_eq!(
        &empty[..4],
        &[0x6d, 0x92, 0xa8, 0xea],
        "changing the digest breaks clusters with mixed versions"
    );
}

#[test]
fn snapshot_round_trip_restores_objects_and_indexes() {
    let (mut store, _) = small_store();
    // Create two unusual but valid situations, which must not prevent the snapshot from loading:
    //
    // - A live task reuses the IP address of an ended task.
    // - Tasks with higher task IDs have lower endpoint IDs, so the endpoint IDs are loaded in descending order.
    let mut ended = task(&store, 9, 1, "10.248.1.9");
    create(&mut store, ended.clone()).unwrap();
    ended.status.state = TaskState::Failed;
    apply(
        &mut store,
        vec![Write::Put {
            object: ended.into(),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    add_task(&mut store, 5, 2, "10.248.1.9");
    add_task(&mut store, 4, 3, "10.248.1.8");
    let bytes = store.to_snapshot();
    let mut restored = Store::from_snapshot(&bytes).unwrap();
    assert_eq!(
        (restored.digest(), restored.index()),
        (store.digest(), store.index())
    );
    assert_eq!(restored.to_snapshot(), bytes);
    assert_eq!(restored.next_endpoint(), store.next_endpoint());
    for endpoint in [1, 3] {
        let again = task(&store, 6, endpoint, "10.248.1.7");
        assert_eq!(
            expect_create_conflict(&restored, again.clone()),
            expect_create_conflict(&store, again)
        );
    }
    let next = task(&store, 6, 4, "10.248.1.7");
    create(&mut restored, next.clone()).unwrap();
    create(&mut store, next).unwrap();
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(
        Store::from_snapshot(&Store::default().to_snapshot())
            .unwrap()
            .digest(),
        Store::default().digest()
    );
}

/// Appends a field that requires cluster version 999 to the encoded struct `valid`, and returns the result.
fn with_newer_field(valid: &[u8]) -> Vec<u8> {
    let field = mesh_encoding::encode(&minicbor::data::Tagged::<60_999, _>::new(true));
    // Increment the item count in the first byte, which is the CBOR array header.
    [&[valid[0] + 1], &valid[1..], &field].concat()
}

#[test]
fn unsupported_or_corrupt_snapshot_is_rejected() {
    let (store, _) = small_store();
    let bytes = store.to_snapshot();
    let refusal = Store::from_snapshot(&with_newer_field(&bytes))
        .unwrap_err()
        .to_string();
    assert!(
        refusal.starts_with("the data requires cluster version 999, but this meshd supports"),
        "{refusal}"
    );
    for short in [0, 1, 2, bytes.len() / 2, bytes.len() - 1] {
        assert!(Store::from_snapshot(&bytes[..short]).is_err(), "{short} bytes");
    }
    assert!(
        Store::from_snapshot(&[bytes.as_slice(), &[0]].concat()).is_err(),
        "trailing bytes are rejected"
    );
    let index_bytes = 2;
    for at in index_bytes..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        if let Ok(read) = Store::from_snapshot(&flipped) {
            assert_eq!(read.digest(), store.digest(), "bit flipped in byte {at}");
        }
    }
}

#[test]
fn transaction_decoder_accepts_valid_bytes_and_rejects_invalid_bytes() {
    let (store, _) = small_store();
    let writes = vec![
        Write::create(task(&store, 1, 1, "10.248.1.9").into()),
        Write::update(Object::Service(web(&store))),
        Write::Delete {
            key: Key::Node(NodeId::from_bits(2)),
            expect: Expect::Version(3),
        },
    ];
    let transaction = Transaction { at: AT, writes };
    let bytes = transaction.to_bytes();
    assert_eq!(Transaction::from_bytes(&bytes), Ok(transaction));
    assert!(matches!(
        Transaction::from_bytes(&bytes[..9]),
        Err(DecodeError::Damaged { .. })
    ));
    assert_eq!(
        Transaction::from_bytes(&with_newer_field(&bytes)),
        Err(DecodeError::Newer { required: 999 })
    );
    assert!(NeedsUpgrade::check(&with_newer_field(&bytes), 998).is_err());
    assert_eq!(NeedsUpgrade::check(&with_newer_field(&bytes), 999), Ok(()));
    let large = vec![0; TRANSACTION_MAX + 1];
    assert!(matches!(
        Transaction::from_bytes(&large),
        Err(DecodeError::TooLarge { .. })
    ));
    // Build a log entry whose length prefix is far larger than the entry itself. Decoding must fail without a large
    // allocation.
    let lying = [0x82, 0, 0x9a, 0xff, 0xff, 0xff, 0xff];
    assert!(matches!(
        Transaction::from_bytes(&lying),
        Err(DecodeError::Damaged { .. })
    ));
}

/// Returns a valid log entry that creates a task and updates a service.
fn log_entry(store: &Store) -> Vec<u8> {
    let create = Write::create(task(store, 1, 1, "10.248.1.9").into());
    let writes = vec![create, Write::update(Object::Service(web(store)))];
    Transaction { at: AT, writes }.to_bytes()
}

/// Returns two corrupted versions of `valid`, an encoded snapshot or log entry. The first keeps only the first byte,
/// followed by the random bytes `noise`. The second is `valid` with `noise` written over it at offset `at`.
///
/// Decoding pure noise usually fails in the first few fields, so the second version is needed to reach the later
/// fields.
fn with_noise(valid: &[u8], noise: &[u8], at: Index) -> [Vec<u8>; 2] {
    let (head, body) = valid.split_at(1);
    let (before, rest) = body.split_at(at.index(body.len()));
    let after = rest.get(noise.len()..).unwrap_or_default();
    [[head, noise].concat(), [head, before, noise, after].concat()]
}

proptest! {
    #![proptest_config(crate::testing::cases(512))]

    /// Decoding corrupted snapshots and log entries never panics.
    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        noise in prop_oneof![vec(any::<u8>(), 0..4), vec(any::<u8>(), 0..400)],
        at: Index,
    ) {
        let (store, _) = small_store();
        for bytes in with_noise(&store.to_snapshot(), &noise, at) {
            if let Ok(read) = Store::from_snapshot(&bytes) {
                prop_assert_eq!(read.digest(), store.digest());
            }
        }
        for bytes in with_noise(&log_entry(&store), &noise, at) {
            let mut changed = store.clone();
            if Transaction::from_bytes(&bytes).is_ok_and(|it| apply(&mut changed, it.writes).is_err()) {
                prop_assert_eq!(changed.digest(), store.digest());
            }
        }
    }

    /// A log entry with a corrupted byte either fails to decode or can be applied without a panic. A conflict leaves
    /// the store unchanged.
    #[test]
    fn corrupt_transaction_never_applies_partially(at: Index, flip in 1_u8..) {
        let (mut store, _) = small_store();
        let mut bytes = log_entry(&store);
        *at.get_mut(&mut bytes) ^= flip;
        if let Ok(transaction) = Transaction::from_bytes(&bytes) {
            let before = store.digest();
            if apply(&mut store, transaction.writes).is_err() {
                prop_assert_eq!(store.digest(), before);
            }
        }
    }

    /// Looking up store objects by an arbitrary name or ID never panics.
    #[test]
    fn object_lookup_by_arbitrary_name_never_panics(text in ".{0,40}") {
        let (store, _) = small_store();
        prop_assert!(store.find_node(&text).is_err() || !text.is_empty());
        let _ = (store.find_service(&text), store.find_network(&text), store.find_task(&text));
    }

    /// Parsing arbitrary text as a placement constraint or an image reference never panics. If the text is accepted,
    /// printing the value and parsing it again gives the same value.
    #[test]
    fn constraints_and_image_references_round_trip_through_text(
        // Generate `text` from one of three regular expressions. The first yields mostly invalid text. The second
        // resembles a placement constraint, and the third resembles an image reference.
        text in prop_oneof![
            "(node|engine)?[.a-zA-Z =!:/@é]{0,30}",
            r" ?(node\.(id|hostname|role|labels\.[a-zA-Z.]{1,5})|engine\.labels\.[a-z]{1,5}) ?[=!]= ?[.a-zA-Z :/é]{1,10}",
            r"([a-z]{1,5}(\.io|:5000)?/){0,2}[a-z]{1,5}(:[.a-zA-Z0-9]{1,5})?(@sha256:[0-9a-f]{64})?",
        ],
    ) {
        if let Ok(constraint) = text.parse::<mesh_model::spec::Constraint>() {
            prop_assert_eq!(constraint.to_string().parse(), Ok(constraint));
        }
        if let Ok(image) = mesh_model::image::normalize(&text) {
            prop_assert_eq!(mesh_model::image::normalize(&image), Ok(image));
        }
    }
}

#[test]
fn snapshot_of_unsupported_release_is_not_reported_as_corrupt() {
    assert_eq!(
        Store::from_snapshot(include_bytes!("snapshot-0.3.0.cbor")).unwrap_err(),
        DecodeError::Obsolete
    );
}
