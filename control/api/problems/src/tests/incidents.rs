use mesh_model::object::Monitoring;
use mesh_model::secret::SecretString;

use super::*;
use crate::incidents::{Message, Tracker};

/// A leader that checks every 10 seconds, and the messages that its webhook has received.
struct Leader {
    tracker: Tracker,
    stored: Monitoring,
    now: Timestamp,
    is_webhook_up: bool,
}

impl Leader {
    fn new() -> Self {
        let stored = Monitoring {
            webhook: Some(SecretString::new("url")),
            ..Monitoring::default()
        };
        Self {
            tracker: Tracker::default(),
            stored,
            now: Timestamp::ZERO,
            is_webhook_up: true,
        }
    }

    /// Finds `problems` in `count` checks, and returns the messages that are delivered meanwhile.
    fn check(&mut self, count: usize, problems: &[Problem]) -> Vec<String> {
        let mut sent = Vec::new();
        for _ in 0..count {
            self.now = self.now + seconds(10);
            self.tracker.observe(problems, &self.stored, self.now);
            self.stored = self.tracker.advance(problems, &self.stored, self.now);
            while let Some(message) = Message::due(&self.stored).filter(|_| self.is_webhook_up) {
                self.stored = message.delivered(&self.stored);
                sent.push(message.text);
            }
        }
        sent
    }
}

const NONE: [&str; 0] = [];

fn of_node(kind: ProblemKind) -> Problem {
    Problem::new(kind, Severity::Warning, kind.to_string(), "look").of(SubjectKind::Node.named("n2"))
}

fn unhealthy(name: &str, severity: Severity) -> Problem {
    Problem::new(ProblemKind::ServiceUnhealthy, severity, "is down", "look")
        .of(SubjectKind::Service.named(name))
}

#[test]
fn only_lasting_problem_is_reported_once_with_its_end() {
    let (mut leader, down) = (Leader::new(), [unhealthy("db", Severity::Warning)]);
    for _ in 0..3 {
        assert_eq!([leader.check(3, &down), leader.check(1, &[])].concat(), NONE);
    }
    assert_eq!(leader.check(9, &[unhealthy("db", Severity::Advice)]), NONE);
    leader.check(1, &[]);
    assert_eq!(
        leader.check(4, &down),
        ["WARNING: service db: is down\nNext: look"]
    );
    assert_eq!([leader.check(2, &[]), leader.check(9, &down)].concat(), NONE);
    assert_eq!(
        leader.check(1, &[unhealthy("db", Severity::Critical)]),
        ["CRITICAL: service db: is down\nNext: look"]
    );
    assert_eq!(leader.check(9, &down), NONE);
    assert_eq!(
        leader.check(3, &[]),
        ["ENDED after 4 minutes: service db: is down"]
    );
    assert!(leader.stored.incidents.is_empty());
}

#[test]
fn new_leader_keeps_start_time_and_reports_end() {
    let (mut leader, mut down) = (Leader::new(), [unhealthy("db", Severity::Warning)]);
    assert_eq!(leader.check(4, &down).len(), 1);
    leader.tracker = Tracker::default();
    assert_eq!(leader.check(9, &down), NONE);
    leader.tracker.date(&mut down, &leader.stored, leader.now);
    assert_eq!(down[0].since, "1970-01-01T00:00:10Z");
    leader.tracker = Tracker::default();
    assert!(leader.check(3, &[])[0].starts_with("ENDED"));
}

#[test]
fn hidden_or_explained_problem_has_not_ended() {
    let mut leader = Leader::new();
    let db = unhealthy("db", Severity::Warning);
    leader.check(4, &[of_node(ProblemKind::DiskFull), db.clone()]);
    let down = Problem {
        consequences: vec![db],
        ..of_node(ProblemKind::NodeDown)
    };
    assert_eq!(
        leader.check(9, &[down]),
        ["WARNING: node n2: node-down\n- service db: is down\nNext: look"]
    );
    assert_eq!(leader.check(3, &[])[0].matches("ENDED").count(), 3);
}

#[test]
fn incidents_wait_for_webhook_within_bounds() {
    let mut leader = Leader::new();
    leader.is_webhook_up = false;
    let many: Vec<_> = (0..500)
        .map(|it| unhealthy(&format!("s{it}"), Severity::Warning))
        .collect();
    leader.check(4, &many);
    leader.check(
        4,
        &[
            many,
            vec![unhealthy("db", Severity::Critical), of_node(ProblemKind::Webhook)],
        ]
        .concat(),
    );
    leader.check(3, &[]);
    leader.is_webhook_up = true;
    let sent = leader.check(1, &[]);
    assert!(
        sent.iter().all(|it| it.len() <= 1800) && sent.concat().contains("service db"),
        "{sent:?}"
    );
    assert_eq!(
        ["ENDED", ": service "].map(|it| sent.concat().matches(it).count()),
        [101, 100]
    );
}

#[test]
fn problems_beyond_limit_are_announced_once() {
    let mut leader = Leader::new();
    let many: Vec<_> = (0..101)
        .map(|it| unhealthy(&format!("s{it}"), Severity::Warning))
        .collect();
    assert_eq!(
        leader
            .check(9, &many)
            .concat()
            .matches("WARNING: cluster: has more than 100")
            .count(),
        1
    );
    leader.tracker = Tracker::default();
    assert_eq!(leader.check(9, &many), NONE);
    let sent = leader.check(9, &many[1..]).concat();
    assert!(
        sent.contains("WARNING: service s100") && sent.matches("ENDED").count() == 2,
        "{sent}"
    );
}

#[test]
fn further_outage_under_known_or_changing_cause_is_reported() {
    let mut leader = Leader::new();
    let [db, web, app] = ["db", "web", "app"].map(|name| unhealthy(name, Severity::Critical));
    let with = |kind, consequences| Problem {
        severity: Severity::Critical,
        consequences,
        ..of_node(kind)
    };
    assert_eq!(
        leader
            .check(9, &[with(ProblemKind::NodeDown, vec![db.clone()])])
            .len(),
        1
    );
    let sent = leader.check(9, &[with(ProblemKind::NodeDown, vec![db, web])]);
    assert_eq!(
        sent,
        ["CRITICAL: node n2: node-down\n- service web: is down\n- service db: is down\nNext: look"]
    );
    let causes =
        [ProblemKind::NetworkPath, ProblemKind::NodeNotReady].map(|kind| with(kind, vec![app.clone()]));
    let sent = [leader.check(2, &causes[..1]), leader.check(2, &causes[1..])].concat();
    assert!(sent.concat().contains("- service app: is down"), "{sent:?}");
}

#[test]
fn message_is_bounded_in_bytes() {
    let long = Problem {
        cause: "😀".repeat(600),
        next: "😀".repeat(600),
        ..unhealthy("db", Severity::Warning)
    };
    let sent = Leader::new().check(
        4,
        &[Problem {
            consequences: vec![long.clone(); 9],
            ..long
        }],
    );
    assert!(sent[0].len() <= 1800, "{}", sent[0].len());
}
