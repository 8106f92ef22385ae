//! Groups the findings of the detectors under their causes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mesh_api::human::printable;
use mesh_api::status::{Problem, Subject};

/// Maximum length of each text of a problem, in characters.
const TEXT_MAX: usize = 600;

/// A problem before it is grouped.
#[derive(Debug, Clone)]
pub struct Finding {
    pub problem: Problem,
    /// The subjects whose problems would explain this one, the most likely first.
    pub causes: Vec<Subject>,
    /// Whether the finding explains those that list its subject among their causes.
    pub explains_others: bool,
    /// Whether the finding describes a normal wait, which is worth mentioning only if another finding explains it.
    pub needs_cause: bool,
}

impl From<Problem> for Finding {
    fn from(problem: Problem) -> Self {
        Self {
            problem,
            causes: Vec::new(),
            explains_others: false,
            needs_cause: false,
        }
    }
}

impl Finding {
    /// Creates a finding that can explain other findings.
    pub fn cause(problem: Problem) -> Self {
        Self {
            explains_others: true,
            ..problem.into()
        }
    }

    pub fn caused_by(mut self, causes: impl IntoIterator<Item = Subject>) -> Self {
        self.causes.extend(causes);
        self
    }
}

/// Returns the findings that nothing explains, each with those that it explains directly or indirectly. Findings with the
/// same kind and subject are one problem.
pub fn group(mut findings: Vec<Finding>) -> Vec<Problem> {
    findings.sort_by_cached_key(|it| {
        (
            it.problem.kind,
            it.problem.subject.clone(),
            Reverse(it.problem.severity),
        )
    });
    let roots = loop {
        let roots = roots(&findings);
        let mut is_root = roots.iter().enumerate().map(|(index, root)| index == *root);
        findings.retain(|it| !(is_root.next() == Some(true) && it.needs_cause));
        if findings.len() == roots.len() {
            break roots;
        }
    };
    let mut groups = BTreeMap::<usize, Problem>::new();
    let (heads, rest): (Vec<_>, Vec<_>) = findings
        .into_iter()
        .enumerate()
        .partition(|(index, _)| roots[*index] == *index);
    for (index, finding) in heads {
        groups.insert(index, sanitized(finding.problem));
    }
    for (index, finding) in rest {
        if let Some(root) = groups.get_mut(&roots[index]) {
            root.severity = root.severity.max(finding.problem.severity);
            root.consequences.push(sanitized(finding.problem));
        }
    }
    let mut problems: Vec<_> = groups.into_values().collect();
    problems.sort_by_key(|it| Reverse(it.severity));
    problems
}

/// Returns the index of the first cause of each of the sorted `findings`.
fn roots(findings: &[Finding]) -> Vec<usize> {
    let mut explainers = BTreeMap::new();
    for (index, finding) in findings.iter().enumerate().filter(|(_, it)| it.explains_others) {
        explainers.entry(&finding.problem.subject).or_insert(index);
    }
    let mut parents: Vec<_> = (0..findings.len()).collect();
    let root = |parents: &[usize], mut index: usize| {
        while parents[index] != index {
            index = parents[index];
        }
        index
    };
    for (index, finding) in findings.iter().enumerate() {
        let identity = |it: &Finding| (it.problem.kind, it.problem.subject.clone());
        let twin = index
            .checked_sub(1)
            .filter(|it| identity(&findings[*it]) == identity(finding));
        let causes = finding
            .causes
            .iter()
            .filter_map(|subject| explainers.get(subject).copied());
        // Services that call each other must not form a cycle.
        if let Some(parent) = twin
            .into_iter()
            .chain(causes)
            .find(|it| root(&parents, *it) != index)
        {
            parents[index] = root(&parents, parent);
        }
    }
    (0..findings.len()).map(|index| root(&parents, index)).collect()
}

/// Bounds the texts of `problem`, which can come from a task or a worker, and replaces their control characters.
fn sanitized(mut problem: Problem) -> Problem {
    for text in [
        &mut problem.subject.name,
        &mut problem.cause,
        &mut problem.detail,
        &mut problem.next,
    ] {
        *text = printable(text)
            .chars()
            .filter(|it| !is_layout(*it))
            .take(TEXT_MAX)
            .collect();
    }
    Problem {
        consequences: Vec::new(),
        ..problem
    }
}

/// Returns whether `character` is a Unicode separator of lines, or changes the direction of the text.
fn is_layout(character: char) -> bool {
    matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
