//! Matches text against patterns with placeholders.
//!
//! | placeholder | matches |
//! |---|---|
//! | `<id>` | an object or container ID, in full or truncated to 12 characters |
//! | `<id:x>` | an ID that is the same wherever `x` is used |
//! | `<node>`, `<node:x>` | a node name; with `x`, the same name each time |
//! | `<name:x>` | a string without whitespace that is the same wherever `x` is used |
//! | `<ago>` | a relative time, such as `5 seconds ago` |
//! | `<number>` | digits |
//! | `<a\|b>` | one of the alternatives |
//! | `<*>` | any text |

use std::collections::BTreeMap;

/// The values of the named placeholders that have been matched so far.
pub type Bindings = BTreeMap<String, String>;

/// Length of a truncated ID, as shown in tables.
const SHORT_ID_LEN: usize = 12;
/// Lengths of a full object ID and a full container ID.
const FULL_ID_LENS: [usize; 2] = [25, 64];

/// Returns whether `actual`, a line or table cell of command output, matches the pattern `expected`. On success, adds
/// the values of newly matched named placeholders to `bound`.
pub fn matches(expected: &str, actual: &str, bound: &mut Bindings) -> bool {
    let mut tried = bound.clone();
    let fits = fit(expected, actual, &mut tried);
    if fits {
        *bound = tried;
    }
    fits
}

fn fit(expected: &str, actual: &str, bound: &mut Bindings) -> bool {
    let Some((before, spec, after)) = placeholder(expected) else {
        return expected == actual;
    };
    let Some(rest) = actual.strip_prefix(before) else {
        return false;
    };
    candidates(spec, rest).into_iter().any(|length| {
        let mut tried = bound.clone();
        let fits = bind(spec, &rest[..length], &mut tried) && fit(after, &rest[length..], &mut tried);
        if fits {
            *bound = tried;
        }
        fits
    })
}

/// Splits `text` at its first placeholder into the prefix, the placeholder without brackets, and the suffix.
fn placeholder(text: &str) -> Option<(&str, &str, &str)> {
    let begin = text.find('<')?;
    let end = begin + text[begin..].find('>')?;
    Some((&text[..begin], &text[begin + 1..end], &text[end + 1..]))
}

/// Returns the lengths of all prefixes of `text` that the placeholder `spec` can match. `spec` is given without its
/// angle brackets.
fn candidates(spec: &str, text: &str) -> Vec<usize> {
    let run = |is: fn(char) -> bool| text.find(|letter| !is(letter)).unwrap_or(text.len());
    let some = |length: usize| if length == 0 { Vec::new() } else { vec![length] };
    match spec.split(':').next().unwrap_or_default() {
        "*" => (0..=text.len()).filter(|at| text.is_char_boundary(*at)).collect(),
        "id" => {
            let length = run(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit());
            if length == SHORT_ID_LEN || FULL_ID_LENS.contains(&length) {
                vec![length]
            } else {
                Vec::new()
            }
        }
        "node" if text.starts_with('n') => {
            let digits = text[1..]
                .find(|letter: char| !letter.is_ascii_digit())
                .unwrap_or(text.len() - 1);
            if digits == 0 { Vec::new() } else { vec![digits + 1] }
        }
        "node" => Vec::new(),
        "name" => some(run(|letter| !letter.is_whitespace())),
        "number" => some(run(|letter| letter.is_ascii_digit())),
        "ago" => text
            .find(" ago")
            .filter(|at| is_span(&text[..*at]))
            .map(|at| at + 4)
            .into_iter()
            .collect(),
        _ => spec
            .split('|')
            .filter(|choice| text.starts_with(choice))
            .map(str::len)
            .collect(),
    }
}

/// Returns whether `text` is a duration in Docker's format, such as `5 seconds` or `about a minute`.
fn is_span(text: &str) -> bool {
    let text = text.to_lowercase();
    let words: Vec<&str> = text.split(' ').collect();
    match words.as_slice() {
        ["less", "than", "a", "second"] | ["about", "a", "minute"] | ["about", "an", "hour"] => true,
        [number, unit] => {
            number.parse::<u32>().is_ok()
                && ["second", "minute", "hour"].contains(&unit.trim_end_matches('s'))
        }
        _ => false,
    }
}

fn bind(spec: &str, found: &str, bound: &mut Bindings) -> bool {
    let Some((kind, name)) = spec
        .split_once(':')
        .filter(|(kind, _)| ["id", "node", "name"].contains(kind))
    else {
        return true;
    };
    match bound.get_mut(name) {
        None => bound.insert(name.to_owned(), found.to_owned()).is_none(),
        Some(known) if kind == "id" => {
            let same = known[..SHORT_ID_LEN] == found[..SHORT_ID_LEN];
            if same && found.len() > known.len() {
                found.clone_into(known);
            }
            same
        }
        Some(known) => known == found,
    }
}

/// Replaces each `{x}` in a command with the value bound to `x`.
pub fn fill(text: &str, bound: &Bindings) -> String {
    bound.iter().fold(text.to_owned(), |text, (name, value)| {
        text.replace(&format!("{{{name}}}"), value)
    })
}

#[test]
fn named_placeholder_must_match_the_same_value_each_time() {
    let mut bound = Bindings::new();
    let id = "87m0t5wenl1543k5a8v2mw5c9";
    assert!(matches("<id:web>", id, &mut bound));
    assert!(matches("<id:web>", &id[..12], &mut bound));
    assert!(!matches("<id:web>", "97m0t5wenl15", &mut bound));
    assert!(!matches("<id>", "87m0t5wenl15x", &mut bound));
    assert!(matches(
        "web.1 on <node:a> is <Ready|Running> <ago>",
        "web.1 on n2 is Running 2 seconds ago",
        &mut bound
    ));
    assert!(!matches("on <node:a>", "on n3", &mut bound));
    for span in [
        "About a minute ago",
        "less than a second ago",
        "1 second ago",
        "59 minutes ago",
    ] {
        assert!(matches("<ago>", span, &mut bound), "{span}");
    }
    assert!(!matches("<ago>", "a while ago", &mut bound));
    assert!(matches("<*>\"No <*>\"", "x\"No such\"", &mut bound));
    assert_eq!(fill("rm {web} {a}", &bound), format!("rm {id} n2"));
}
