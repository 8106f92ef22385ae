//! The problem of a manager that cannot store changes. Its copy of the cluster state no longer follows the nodes, so the
//! absence of other problems means nothing.

use mesh_api::status::{Problem, ProblemKind as Kind, Severity, Subject, SubjectKind};

use crate::finding::Finding;

/// Returns the problem of the manager `hostname`, which cannot store changes because of `reason`. The manager adds it to
/// [`Facts::observed`](crate::Facts::observed).
pub fn problem(hostname: &str, reason: &str) -> Problem {
    let cause = format!("this manager cannot store changes, so its view of the cluster is stale: {reason}");
    let next = format!("journalctl -u meshd (on {hostname})");
    Problem::new(Kind::StaleView, Severity::Critical, cause, next).of(SubjectKind::Node.named(hostname))
}

/// Makes a stale view the cause of the `findings` that the same fault produces.
pub(crate) fn explain_symptoms(findings: &mut [Finding]) {
    let Some(stale) = findings.iter_mut().find(|it| it.problem.kind == Kind::StaleView) else {
        return;
    };
    stale.explains_others = true;
    let manager = stale.problem.subject.clone();
    for finding in findings {
        let Problem {
            kind,
            subject,
            severity,
            ..
        } = &finding.problem;
        let is_symptom = match kind {
            Kind::NodeUnreachable | Kind::NodeNotReady | Kind::DiskFull | Kind::NodeFault | Kind::Backup => {
                *subject == manager
            }
            Kind::Quorum => *subject == Subject::default(),
            _ => false,
        };
        if is_symptom && *severity > Severity::Advice {
            finding.causes.insert(0, manager.clone());
        }
    }
}
