//! Parses Go templates with the `gotmpl` crate, and adds the checks that its parser lacks.

use gotmpl::parse::{DefineNode, ListNode, Node, Parser};

use crate::budget::Budget;
use crate::error::TemplateError;

/// Maximum nesting depth of blocks in a template. The limit prevents a stack overflow in `gotmpl`'s recursive parser,
/// which uses up to 11 KiB of stack per level in an unoptimised build. The parser also recurses for each `else if` or
/// `else with`, so each of these counts as one more level.
const DEPTH_MAX: usize = 64;

/// Parses `text` into its main body and its named templates.
pub fn parse(text: &str, budget: &Budget) -> Result<(ListNode, Vec<DefineNode>), TemplateError> {
    let invalid = |reason: &str| {
        Err(TemplateError::Syntax {
            reason: reason.to_owned(),
        })
    };
    budget.charge(0, text.len())?;
    // Check that every block in the template has a matching `end`. The `gotmpl` parser accepts a missing `end`, and
    // silently ignores the text after a stray `end` or `else`.
    //
    // `open` is a stack of the blocks that are not closed yet. Each element counts the nesting levels of one block: one
    // for the block itself, plus one for each `else if` or `else with`.
    let (mut rest, mut open) = (text, Vec::<usize>::new());
    while let Some((_, action)) = rest.split_once("{{") {
        let Some(length) = action_length(action) else {
            return invalid("an opening {{ is not closed with }}");
        };
        budget.charge(length, 0)?;
        let (word, after) = first_word(action);
        match (word, open.last_mut()) {
            ("if" | "range" | "with" | "define" | "block", _) => open.push(1),
            ("end" | "else", None) => return invalid(&format!("unexpected {{{{{word}}}}}")),
            ("end", _) => drop(open.pop()),
            ("else", Some(levels)) if !first_word(after).0.is_empty() => *levels += 1,
            _ => {}
        }
        if open.iter().sum::<usize>() > DEPTH_MAX {
            return invalid(&format!(
                "the template is nested more than {DEPTH_MAX} levels deep (each {{{{else if}}}} counts as \
                 one level)"
            ));
        }
        rest = &action[length..];
    }
    if !open.is_empty() {
        return invalid("an if, range, with, define or block action is not closed with {{end}}");
    }
    Ok(Parser::new(text, "{{", "}}")?.parse()?)
}

/// Returns the literal text before, between and after the top-level actions of a template.
///
/// The result has one more element than the template has actions. A block such as `{{if}}…{{end}}` counts as one
/// action. Fails if the template cannot be parsed within `budget`.
pub fn literals(text: &str, budget: &Budget) -> Result<Vec<String>, TemplateError> {
    let (body, _) = parse(text, budget)?;
    let runs = body.nodes.split(|node| !matches!(node, Node::Text(_)));
    let join = |run: &[Node]| {
        run.iter()
            .map(|node| {
                if let Node::Text(node) = node {
                    &*node.text
                } else {
                    ""
                }
            })
            .collect()
    };
    Ok(runs.map(join).collect())
}

/// Splits the text that follows `{{` into its first word and the remainder.
fn first_word(action: &str) -> (&str, &str) {
    let action = action.strip_prefix('-').unwrap_or(action).trim_start();
    action.split_at(
        action
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(action.len()),
    )
}

/// Returns the offset of the `}}` that closes an action. Skips string literals, character literals and comments.
fn action_length(action: &str) -> Option<usize> {
    let (mut at, mut closer) = (0, None::<&[u8]>);
    loop {
        let rest = action.as_bytes().get(at..)?;
        let (length, next): (usize, Option<&[u8]>) = match (closer, rest) {
            (None, [b'}', b'}', ..]) => return Some(at),
            (None, [b'/', b'*', ..]) => (2, Some(b"*/")),
            (None, [b'\'', b'\'', ..]) => (2, Some(b"'")),
            (None, [b'"' | b'\'' | b'`', ..]) => (1, Some(&rest[..1])),
            (Some(b"\"" | b"'"), [b'\\', ..]) => (2, closer),
            (Some(closer), _) if rest.starts_with(closer) => (closer.len(), None),
            _ => (1, closer),
        };
        (at, closer) = (at + length, next);
    }
}
