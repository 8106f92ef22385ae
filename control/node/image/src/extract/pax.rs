//! Reads the PAX records of a layer's entry, and checks that the tar crate has interpreted them correctly.

use std::collections::BTreeMap;
use std::io::{self, Read};

use mesh_archive::pax_records;
use tar::{Entry, EntryType};

/// The values of an entry's PAX records, by key.
pub type Records<'a> = BTreeMap<&'a str, &'a [u8]>;

/// Returns the PAX records in `headers`, the raw headers of `entry`. Skips records whose key is not UTF-8.
///
/// Fails if a record is malformed, or if the records and the tar crate disagree on the path, link target or size.
pub fn records<'a>(entry: &mut Entry<'_, impl Read>, headers: &'a [u8]) -> io::Result<Records<'a>> {
    // The tar crate returns a PAX header as an entry if it lacks the ustar magic. `pax_extensions` would then read the
    // entry's data into memory without a size limit.
    if entry.header().entry_type() == EntryType::XHeader {
        return Err(io::Error::other("a PAX header is not in ustar format"));
    }
    let records = pax_records(headers)?.into_iter();
    let records: BTreeMap<_, _> = records
        .filter_map(|(key, value)| Some((str::from_utf8(key).ok()?, value)))
        .collect();
    let ambiguous = |key: &str| io::Error::other(format!("the PAX record \"{key}\" is ambiguous"));
    for key in ["path", "linkpath"] {
        let mut lines = entry.pax_extensions()?.into_iter().flatten().flatten();
        let used = lines
            .find(|line| line.key() == Ok(key))
            .map(|line| line.value_bytes());
        if used != records.get(key).copied() {
            return Err(ambiguous(key));
        }
    }
    if number(&records, "size").is_some_and(|size| size != entry.size()) {
        return Err(ambiguous("size"));
    }
    Ok(records)
}

/// Returns the value of the record `key`, or `None` if the record is missing or is not a decimal number.
pub fn number(records: &Records<'_>, key: &str) -> Option<u64> {
    str::from_utf8(records.get(key)?).ok()?.parse().ok()
}
