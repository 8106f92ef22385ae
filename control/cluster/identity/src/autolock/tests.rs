//! Tests for parsing unlock keys and for locking, unlocking, corrupting and re-encrypting key files.

use super::*;
use crate::testing::Counting;

fn keys(entropy: &mut Counting) -> ManagerKeys {
    let node_pem = Zeroizing::new("-----BEGIN PRIVATE KEY-----".to_owned());
    ManagerKeys {
        data: DataKeys::create(entropy),
        node_pem,
    }
}

fn same(one: &ManagerKeys, other: &ManagerKeys) -> bool {
    one.data.to_bytes() == other.data.to_bytes() && one.node_pem == other.node_pem
}

/// Serializes and parses `file`, as a daemon restart would.
fn reread(file: &KeyFile) -> KeyFile {
    KeyFile::from_bytes(&file.to_bytes()).unwrap()
}

#[test]
fn unlock_key_round_trips_in_swarm_format() {
    let key = UnlockKey(Zeroizing::new(std::array::from_fn(|index| {
        u8::try_from(index).unwrap()
    })));
    let text = key.to_string();
    // Swarm uses Go's `base64.RawStdEncoding`: the standard alphabet without padding.
    assert_eq!(text, "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8");
    let read: UnlockKey = format!(" {text}\n").parse().unwrap();
    assert!(read.matches(&key) && !read.matches(&UnlockKey::new(&mut Counting::default())));
    assert!(!format!("{key:?}").contains("AAEC"));
    for (wrong, reason) in [
        ("", "does not begin"),
        ("SWMTKN-1-AAEC", "does not begin"),
        ("SWMKEY-2-AAEC", "does not begin"),
        ("SWMKEY-1-", "32 bytes"),
        ("SWMKEY-1-AAEC", "32 bytes"),
        ("SWMKEY-1-A?EC", "base64"),
        (&format!("{text}="), "base64"),
    ] {
        let error = wrong.parse::<UnlockKey>().unwrap_err().to_string();
        assert!(error.contains(reason), "{wrong:?}: {error}");
    }
}

#[test]
fn locked_file_requires_correct_unlock_key() {
    let mut entropy = Counting::default();
    let (keys, key) = (keys(&mut entropy), UnlockKey::new(&mut entropy));
    let file = reread(&KeyFile::encrypt(&keys, &key, true, &mut entropy).unwrap());
    assert!(file.is_locked());
    assert_eq!(file.open().unwrap_err(), LockError::Locked);
    assert_eq!(file.unlock_key().unwrap_err(), LockError::Locked);
    let wrong = file.unlock(&UnlockKey::new(&mut entropy)).unwrap_err();
    assert_eq!(
        wrong.to_string(),
        "swarm could not be unlocked: invalid key provided"
    );
    assert!(same(&file.unlock(&key).unwrap(), &keys));
    // The serialized key file must not contain the protected keys or the unlock key in plaintext.
    let bytes = file.to_bytes();
    let data = keys.data.to_bytes();
    for secret in [&key.0[..], &data[4..], keys.node_pem.as_bytes()] {
        assert!(!bytes.windows(secret.len()).any(|part| part == secret));
    }
}

#[test]
fn key_file_without_autolock_opens_with_its_embedded_unlock_key() {
    let mut entropy = Counting::default();
    let (keys, key) = (keys(&mut entropy), UnlockKey::new(&mut entropy));
    let file = reread(&KeyFile::encrypt(&keys, &key, false, &mut entropy).unwrap());
    assert!(same(&file.open().unwrap(), &keys));
    assert!(file.unlock_key().unwrap().matches(&key));
    assert_eq!(file.unlock(&key).unwrap_err().to_string(), "swarm is not locked");
}

#[test]
fn unlock_key_rotation_invalidates_old_key_and_keeps_data() {
    let mut entropy = Counting::default();
    let (keys, old) = (keys(&mut entropy), UnlockKey::new(&mut entropy));
    let file = KeyFile::encrypt(&keys, &old, true, &mut entropy).unwrap();
    let new = UnlockKey::new(&mut entropy);
    let file = reread(&KeyFile::encrypt(&file.unlock(&old).unwrap(), &new, true, &mut entropy).unwrap());
    assert_eq!(file.unlock(&old).unwrap_err(), LockError::WrongKey);
    assert!(same(&file.unlock(&new).unwrap(), &keys));
}

#[test]
fn corrupt_key_file_is_distinguished_from_wrong_unlock_key() {
    let mut entropy = Counting::default();
    let (keys, key) = (keys(&mut entropy), UnlockKey::new(&mut entropy));
    for autolock in [true, false] {
        let bytes = KeyFile::encrypt(&keys, &key, autolock, &mut entropy)
            .unwrap()
            .to_bytes()
            .to_vec();
        let read = |bytes: &[u8]| match KeyFile::from_bytes(bytes)? {
            file if file.is_locked() => file.unlock(&key),
            file => file.open(),
        };
        assert!(same(&read(&bytes).unwrap(), &keys));
        // Flip each bit of the key file in turn. Decryption must fail unless the bit is in the unlock key's check
        // value, which starts at offset `check`. The check value is only used to distinguish a wrong unlock key from a
        // corrupt file.
        let lock = MAGIC.len();
        let check = lock + 1 + if autolock { 0 } else { KEY_LEN };
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            match read(&changed) {
                Ok(found) => {
                    assert!(
                        (check..check + CHECK_LEN).contains(&(bit / 8)) && same(&found, &keys),
                        "{bit}"
                    );
                }
                // Only a change to the byte at offset `lock` may cause a `WrongKey` error. That byte specifies whether
                // the file contains its unlock key. If it changes, the parser reads all later fields at the wrong
                // offset.
                Err(LockError::WrongKey) => assert_eq!(bit / 8, lock, "bit {bit}"),
                Err(error) => assert!(matches!(error, LockError::Corrupt { .. }), "bit {bit}: {error}"),
            }
        }
        for len in 0..bytes.len() {
            let error = read(&bytes[..len]).unwrap_err();
            assert!(matches!(error, LockError::Corrupt { .. }), "{len} bytes: {error}");
        }
    }
}
