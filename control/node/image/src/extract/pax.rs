//! Parses the PAX records of a tar entry.
//!
//! The tar crate splits records at newlines, so it cannot read binary values such as file capabilities.

use std::collections::BTreeMap;
use std::io::{self, Read};

use tar::{Entry, EntryType, Header};

const HEADER_SIZE: usize = size_of::<Header>();

/// Returns the PAX records in `headers`, the raw headers of `entry`. Skips records whose key is not UTF-8.
///
/// Fails if a record is malformed, or if the tar crate has read a different path, link target or size.
pub fn records<'a>(
    entry: &mut Entry<'_, impl Read>,
    headers: &'a [u8],
) -> io::Result<BTreeMap<&'a str, &'a [u8]>> {
    let mut data = extended_header(headers).unwrap_or_default();
    let mut records: BTreeMap<&str, &[u8]> = BTreeMap::new();
    while !data.is_empty() {
        let (key, value) = take_record(&mut data).ok_or_else(|| io::Error::other("malformed PAX record"))?;
        records.extend(str::from_utf8(key).ok().map(|key| (key, value)));
    }
    let ambiguous = |key: &str| io::Error::other(format!("the PAX record \"{key}\" is ambiguous"));
    for key in ["path", "linkpath"] {
        let mut lines = entry.pax_extensions()?.into_iter().flatten().flatten();
        let used = lines.find(|line| line.key() == Ok(key)).map(|line| line.value_bytes());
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
pub fn number(records: &BTreeMap<&str, &[u8]>, key: &str) -> Option<u64> {
    str::from_utf8(records.get(key)?).ok()?.parse().ok()
}

/// Returns the data of the PAX extended header in `headers`, which may start with the previous entry's padding.
fn extended_header(headers: &[u8]) -> Option<&[u8]> {
    let mut rest = &headers[headers.len() % HEADER_SIZE..];
    loop {
        let header = Header::from_byte_slice(rest.split_off(..HEADER_SIZE)?);
        let data = rest.get(..usize::try_from(header.entry_size().ok()?).ok()?)?;
        rest = match header.entry_type() {
            EntryType::XHeader => return Some(data),
            EntryType::GNULongName | EntryType::GNULongLink => {
                rest.get(data.len().next_multiple_of(HEADER_SIZE)..)?
            }
            _ => return None,
        };
    }
}

/// Removes the first PAX record, `LENGTH KEY=VALUE\n`, and returns its key and value.
fn take_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let digits = records.iter().position(|byte| *byte == b' ')?;
    let record = records.split_off(..str::from_utf8(&records[..digits]).ok()?.parse::<usize>().ok()?)?;
    let pair = record.get(digits + 1..)?.strip_suffix(b"\n")?;
    let (key, value) = pair.split_at(pair.iter().position(|byte| *byte == b'=')?);
    Some((key, &value[1..]))
}
