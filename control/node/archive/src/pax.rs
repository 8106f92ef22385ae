//! Parses the PAX records of a tar entry.
//!
//! The tar crate splits records at newlines, so it cannot read binary values such as ACLs and file capabilities.

use std::io;

use tar::{EntryType, Header};

const HEADER_SIZE: usize = size_of::<Header>();

/// Returns the key and value of each PAX record in `headers`, the raw headers of one tar entry. `headers` may start
/// with the previous entry's padding. Fails if a record is malformed. Returns no records if `headers` is truncated.
pub fn pax_records(headers: &[u8]) -> io::Result<Vec<(&[u8], &[u8])>> {
    let (mut data, mut records) = (
        extension(headers, EntryType::XHeader).unwrap_or_default(),
        Vec::new(),
    );
    while !data.is_empty() {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed PAX record");
        records.push(take_record(&mut data).ok_or_else(malformed)?);
    }
    Ok(records)
}

/// Returns the path or link target that does not fit in an entry's own header: the GNU extension `kind`, or else the PAX
/// record `key`. The tar crate would also find such a record inside the value of an extended attribute.
#[cfg(target_os = "linux")]
pub fn long_name<'a>(headers: &'a [u8], kind: EntryType, key: &str) -> io::Result<Option<&'a [u8]>> {
    let gnu = extension(headers, kind).map(|name| name.strip_suffix(b"\0").unwrap_or(name));
    Ok(gnu.or(pax_records(headers)?
        .into_iter()
        .find(|it| it.0 == key.as_bytes())
        .map(|it| it.1)))
}

/// Returns the data of the header of type `kind` in `headers`, if there is one.
fn extension(headers: &[u8], kind: EntryType) -> Option<&[u8]> {
    let mut rest = &headers[headers.len() % HEADER_SIZE..];
    loop {
        let header = Header::from_byte_slice(rest.split_off(..HEADER_SIZE)?);
        let data = rest.get(..usize::try_from(header.entry_size().ok()?).ok()?)?;
        rest = match header.entry_type() {
            found if found == kind => return Some(data),
            EntryType::XHeader | EntryType::GNULongName | EntryType::GNULongLink => {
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
