//! The paths of routes and requests.
//!
//! Servers disagree on what a path means. Some decode `%2F`, merge slashes, ignore case or drop `;parameters`. A
//! request is routed by its path in the normal form of RFC 3986, and [`crate::select()`] also considers the most
//! lenient reading.

use std::str::FromStr;

use minicbor::{Decode, Encode};
use percent_encoding::percent_decode_str;

use crate::SyntaxError;

const SEPARATORS: [char; 2] = ['/', '\\'];

/// A request path that a server could read as a path of another route. The gateway responds with status 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the path is malformed, or a server could read it as the path of another route")]
pub struct AmbiguousPath;

/// The path of a route, without a trailing slash. It matches whole segments, and the empty prefix matches every path.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Prefix(#[n(0)] String);

impl Prefix {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `path` without this prefix, or `None` if the prefix does not match. The result starts with a slash.
    pub fn strip<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(&self.0)?;
        if rest.is_empty() {
            Some("/")
        } else {
            rest.starts_with('/').then_some(rest)
        }
    }

    /// Returns whether any server could read `path` as being under this prefix.
    pub(crate) fn may_match(&self, path: &str) -> bool {
        // A URL parser reads `//x/admin` as the path `/admin` on the host `x`.
        let authority = path.strip_prefix('/').filter(|rest| rest.starts_with(SEPARATORS));
        let after_host =
            authority.and_then(|it| Some(it.trim_start_matches(SEPARATORS).split_once(SEPARATORS)?.1));
        after_host
            .into_iter()
            .chain([path])
            .any(|it| self.matches_leniently(&percent_decode_str(it).decode_utf8_lossy()))
    }

    fn matches_leniently(&self, decoded: &str) -> bool {
        let (mut expected, mut in_parameter) = (self.0.split('/').skip(1).peekable(), false);
        for segment in decoded.split(SEPARATORS) {
            let name = lenient_name(segment);
            // Servers disagree on which separator ends a parameter, so any later segment could be part of it.
            if expected.next_if(|it| it.eq_ignore_ascii_case(name)).is_none()
                && !name.is_empty()
                && !in_parameter
            {
                break;
            }
            in_parameter |= segment.contains(';');
        }
        expected.next().is_none()
    }
}

impl FromStr for Prefix {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        let text = text.strip_suffix('/').unwrap_or(text);
        let is_segment =
            |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_unreserved);
        let mut segments = text.split('/');
        let is_valid = text.len() <= 255 && segments.next() == Some("") && segments.all(is_segment);
        is_valid.then(|| Self(text.to_owned())).ok_or(SyntaxError::Path)
    }
}

/// The path of a request, without dot segments and encoded unreserved characters (RFC 3986, section 6.2.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPath(String);

impl RequestPath {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RequestPath {
    type Err = AmbiguousPath;

    /// Normalises a path without a query. Fails for an invalid escape, and for a hidden dot segment such as `..%2F`.
    fn from_str(text: &str) -> Result<Self, AmbiguousPath> {
        let mut path = String::with_capacity(text.len());
        let mut ends_in_dots = false;
        for segment in text.strip_prefix('/').ok_or(AmbiguousPath)?.split('/') {
            let start = path.len();
            path.push('/');
            decode_unreserved(segment, &mut path).ok_or(AmbiguousPath)?;
            let end = match &path[start..] {
                "/." => start,
                "/.." => path[..start].rfind('/').unwrap_or(0),
                _ => path.len(),
            };
            ends_in_dots = end < path.len();
            path.truncate(end);
        }
        if ends_in_dots {
            path.push('/');
        }
        let decoded = percent_decode_str(&path).decode_utf8_lossy();
        if decoded
            .split(SEPARATORS)
            .map(lenient_name)
            .any(|it| matches!(it, "." | ".."))
        {
            Err(AmbiguousPath)
        } else {
            Ok(Self(path))
        }
    }
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

fn decode_unreserved(mut text: &str, output: &mut String) -> Option<()> {
    while let Some(start) = text.find('%') {
        let escape = text
            .get(start..start + 3)
            .filter(|it| it.bytes().skip(1).all(|it| it.is_ascii_hexdigit()))?;
        output.push_str(&text[..start]);
        match percent_decode_str(escape).next()? {
            byte if is_unreserved(byte) => output.push(byte.into()),
            _ => output.push_str(escape),
        }
        text = &text[start + 3..];
    }
    output.push_str(text);
    Some(())
}

fn lenient_name(segment: &str) -> &str {
    segment
        .split([';', '\0', '?', '#'])
        .next()
        .unwrap_or_default()
        .trim()
}
