//! Runs scheduled jobs for a year, with leader changes, lost proposals, outages, clock steps and deployments.
//!
//! The expected times come from a calendar in this file, which uses neither the cron parser nor the time zone database.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::testing::VirtualCluster;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::label::{SCHEDULE_MISSED, SCHEDULE_OVERLAP, SCHEDULE_TIMEZONE};
use mesh_model::object::{ScheduleStatus, TaskState};
use mesh_model::time::Timestamp;

use crate::cron::{NEW_YEAR, cluster, ending, spec, status};

const HOUR: i64 = 60;
const DAY: i64 = 24 * HOUR;

/// A time zone in 2027. All values are minutes, and the changes count from [`NEW_YEAR`].
struct Zone {
    name: &'static str,
    january_offset: i64,
    july_offset: i64,
    changes: [i64; 2],
}

/// Changes on 28 March and 31 October.
const BERLIN: Zone = Zone {
    name: "Europe/Berlin",
    january_offset: HOUR,
    july_offset: 2 * HOUR,
    changes: [86 * DAY + HOUR, 303 * DAY + HOUR],
};
/// Changes on 14 March and 7 November.
const NEW_YORK: Zone = Zone {
    name: "America/New_York",
    january_offset: -5 * HOUR,
    july_offset: -4 * HOUR,
    changes: [72 * DAY + 7 * HOUR, 310 * DAY + 6 * HOUR],
};
/// Changes by half an hour on 4 April and 3 October.
const LORD_HOWE: Zone = Zone {
    name: "Australia/Lord_Howe",
    january_offset: 11 * HOUR,
    july_offset: 10 * HOUR + 30,
    changes: [92 * DAY + 15 * HOUR, 274 * DAY + 15 * HOUR + 30],
};
/// Changes at the same moments as Berlin, and so loses the last hour of a Saturday.
const NUUK: Zone = Zone {
    name: "America/Nuuk",
    january_offset: -2 * HOUR,
    july_offset: -HOUR,
    ..BERLIN
};

impl Zone {
    /// Returns the times at which the local clock shows one of `minutes` of each `period`. A fixed time is the first
    /// moment at which the clock has reached that minute. The first period starts on a Friday.
    fn times(&self, minutes: &[i64], period: i64, is_fixed: bool) -> BTreeSet<Timestamp> {
        let (mut times, mut reached) = (BTreeSet::new(), self.january_offset);
        for utc in (15..400 * DAY).step_by(15) {
            let is_july = (self.changes[0]..self.changes[1]).contains(&utc);
            let local = utc
                + if is_july {
                    self.july_offset
                } else {
                    self.january_offset
                };
            let first = if is_fixed { reached + 15 } else { local };
            if (first..=local)
                .step_by(15)
                .any(|it| minutes.contains(&it.rem_euclid(period)))
            {
                times.insert(NEW_YEAR + Duration::from_mins(utc.unsigned_abs()));
            }
            reached = reached.max(local);
        }
        times
    }
}

/// The expected and the observed runs of one job.
struct Ledger {
    id: ServiceId,
    expected: BTreeSet<Timestamp>,
    started: BTreeSet<Timestamp>,
    skipped: BTreeSet<Timestamp>,
    /// The iteration and the ID of each task that has run.
    tasks: BTreeSet<(Option<u64>, TaskId)>,
    previous: ScheduleStatus,
}

impl Ledger {
    fn check(&mut self, cluster: &VirtualCluster) {
        let tasks = || cluster.store.service_tasks(self.id);
        assert!(
            tasks().filter(|it| !it.status.state.is_final()).count() <= 1,
            "runs overlap"
        );
        assert!(tasks().count() <= 6, "the history grows");
        let ran = tasks().filter(|it| matches!(it.status.state, TaskState::Running | TaskState::Complete));
        self.tasks.extend(ran.map(|it| (it.job_iteration, it.id)));
        let now = status(cluster, self.id);
        if *now == self.previous {
            return;
        }
        if cluster.store.service(self.id).unwrap().job.unwrap().iteration != self.started.len() as u64 {
            let due = now.scheduled_for.unwrap();
            assert!(
                self.expected.contains(&due) && due <= cluster.now,
                "{due:?} is not due"
            );
            assert!(self.started.insert(due), "{due:?} started twice");
        }
        let (from, to) = (self.previous.next_run.unwrap(), now.next_run.unwrap());
        let passed: Vec<_> = self
            .expected
            .range(from..to.max(from))
            .filter(|at| !self.started.contains(at))
            .collect();
        let new = passed.iter().filter(|at| self.skipped.insert(***at)).count();
        let counted = usize::try_from(now.skips - self.previous.skips).unwrap();
        assert!(
            (new..=passed.len()).contains(&counted),
            "skipped {passed:?}, but counted {counted}"
        );
        self.previous = now.clone();
    }
}

fn create_jobs(cluster: &mut VirtualCluster) -> Vec<Ledger> {
    let jobs: [(_, _, &[i64], _); 6] = [
        ("30 2 * * *", BERLIN, &[150], (SCHEDULE_OVERLAP, "wait")),
        ("*/30 2 * * *", BERLIN, &[120, 150], (SCHEDULE_OVERLAP, "skip")),
        (
            "30 1,2 * * *",
            NEW_YORK,
            &[90, 150],
            (SCHEDULE_MISSED, "run-once"),
        ),
        ("45 1 * * *", LORD_HOWE, &[105], (SCHEDULE_MISSED, "skip")),
        ("15 2 * * *", LORD_HOWE, &[135], (SCHEDULE_MISSED, "run-once")),
        (
            "30 23 * * SAT",
            NUUK,
            &[2 * DAY - 30],
            (SCHEDULE_MISSED, "run-once"),
        ),
    ];
    let jobs = jobs
        .into_iter()
        .enumerate()
        .map(|(number, (cron, zone, minutes, option))| {
            let mut spec = spec(cron, &[(SCHEDULE_TIMEZONE, zone.name), option]);
            spec.name = format!("job{number}").parse().unwrap();
            let id = cluster.create_service(spec).unwrap();
            let period = if cron.ends_with('*') { DAY } else { 7 * DAY };
            let (expected, previous) = (
                zone.times(minutes, period, !cron.starts_with('*')),
                status(cluster, id).clone(),
            );
            Ledger {
                id,
                expected,
                previous,
                started: [].into(),
                skipped: [].into(),
                tasks: [].into(),
            }
        });
    jobs.collect()
}

/// Simulates one year. Seed 0 has no faults, so it must not skip any run.
pub fn run(seed: u64) {
    let mut cluster = cluster(seed);
    let ledgers = RefCell::new(create_jobs(&mut cluster));
    let ids: Vec<_> = ledgers.borrow().iter().map(|it| it.id).collect();
    let run_to = |cluster: &mut VirtualCluster, end: Timestamp| {
        cluster.run_until(end.since(cluster.now), |cluster| {
            ledgers.borrow_mut().iter_mut().for_each(|it| it.check(cluster));
            false
        });
        cluster.now = cluster.now.max(end);
    };
    let (end, mut faults) = (NEW_YEAR + Duration::from_hours(365 * 24), 0);
    while seed != 0 && cluster.now < end {
        // Most faults strike within milliseconds of a run's start.
        let id = ids[usize::try_from(cluster.below(5)).unwrap()];
        let spread = if cluster.below(3) == 0 {
            7_200_000_000
        } else {
            5000
        };
        let at = status(&cluster, id).next_run.unwrap().max(cluster.now)
            + Duration::from_micros(cluster.below(spread));
        run_to(&mut cluster, at);
        let scale = [5, 600, 7200, 3 * 86_400][usize::try_from(cluster.below(4)).unwrap()];
        let step = Duration::from_secs(cluster.below(scale));
        match cluster.below(7) {
            0 | 1 => cluster.new_leader(),
            2 => cluster.new_leader_at(at + step),
            3 => cluster.new_leader_at((at - step).max(NEW_YEAR)),
            4 => cluster
                .update_service(id, |spec| spec.task.force_update += 1)
                .unwrap(),
            5 => cluster.loss = cluster.below(2) * 30,
            _ => cluster.set_behaviour(ending(step.as_secs() / 2 + 1, TaskState::Complete)),
        }
        faults += 1;
    }
    cluster.loss = 0;
    cluster.set_behaviour(ending(1, TaskState::Complete));
    run_to(&mut cluster, end + Duration::from_hours(10 * 24));
    for Ledger {
        expected,
        started,
        skipped,
        tasks,
        previous,
        ..
    } in ledgers.into_inner()
    {
        let silent = expected
            .range(..cluster.now)
            .find(|at| !started.contains(at) && !skipped.contains(at));
        assert_eq!(silent, None, "a run was skipped silently");
        assert!(
            tasks.iter().map(|it| it.0.unwrap()).eq(1..=started.len() as u64),
            "each run has one task"
        );
        assert!(
            previous.failures == 0 && (seed != 0 || previous.skips == 0),
            "{previous:?}"
        );
        println!(
            "seed {seed}: {faults} faults, {} runs, {} skipped",
            started.len(),
            previous.skips
        );
    }
}
