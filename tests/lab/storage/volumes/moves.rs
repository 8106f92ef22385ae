//! Moves the volume of a PostgreSQL server that is committing rows, with and without crashes during the move.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::support::harness::{Lab, count};
use crate::support::images::IMAGE_SCRIPT_DIR;
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::threads::StopOnDrop;

const MANAGERS: u8 = 3;
const WORKERS: [u8; 2] = [4, 5];
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
const MOVE_TIMEOUT: Duration = Duration::from_mins(10);

/// A shell script that starts PostgreSQL. It locks a file in `/witness`, a directory that all nodes share, and creates
/// `/witness/twice` if another server still holds the lock.
const START: &str = "exec 9>/witness/lock; flock -n 9 || touch /witness/twice
    chown postgres: /data; chmod 700 /data
    [ -s /data/PG_VERSION ] || { gosu postgres initdb -N -A trust; echo 'host all all all trust' >>/data/pg_hba.conf; }
    exec gosu postgres postgres -c listen_addresses='*' -c unix_socket_directories= -c jit=off -c max_wal_size=128MB";

/// A connection that uses the simple query protocol of PostgreSQL.
struct Session(BufReader<TcpStream>);

impl Session {
    fn open(node: u8, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&on(node, 5432).into(), Duration::from_secs(1))?;
        stream.set_read_timeout(Some(timeout))?;
        let mut session = Self(BufReader::new(stream));
        session.exchange(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(session)
    }

    /// Runs SQL statements and returns the first column of each row.
    fn query(&mut self, sql: &str) -> io::Result<Vec<String>> {
        self.exchange(b"Q", format!("{sql}\0").as_bytes())
    }

    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> io::Result<Vec<String>> {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        self.0.get_mut().write_all(&[kind, &length, body].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let mut body = vec![0; u32::from_be_bytes(head[1..].try_into().unwrap()) as usize - 4];
            self.0.read_exact(&mut body)?;
            match head[0] {
                b'D' => rows.push(String::from_utf8_lossy(&body[6..]).into_owned()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body))),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}

/// A cluster in which the service `db` runs on one of two workers.
struct Database {
    lab: Lab,
    witness: TempDir,
    /// The ID and the time of each row whose commit was acknowledged.
    committed: Mutex<Vec<(u64, Instant)>>,
}

impl Database {
    fn start(name: &str, megabytes: usize) -> Self {
        // The witness is in memory, because a directory on a disk would pin the task.
        let (lab, witness) = (
            Lab::with_managers(name, 5, MANAGERS),
            TempDir::new_in("/dev/shm").unwrap(),
        );
        lab.shell(IMAGE_SCRIPT_DIR, "./images postgres").ok();
        let create = format!(
            "service create --name db --constraint node.role==worker -p 5432:5432 --stop-grace-period 1m \
             --restart-delay 1s --mount source=data,target=/data \
             --mount type=bind,source={},target=/witness postgres:15 sh -ec",
            witness.path().display()
        );
        lab.ctl(&create.split(' ').chain([START]).collect::<Vec<_>>())
            .ok();
        let database = Self {
            lab,
            witness,
            committed: Mutex::default(),
        };
        // Create a table with about `megabytes` MiB of data. Seven rows fill one 8 KiB page.
        database.query(&format!(
            "create table commits (id bigint); \
             create table filler as select id, repeat(md5(id::text), 33) as text from \
             generate_series(1, {}) id",
            megabytes * 128 * 7
        ));
        database.query("checkpoint");
        database
    }

    fn query(&self, sql: &str) -> Vec<String> {
        let open = || self.lab.client(|| Session::open(1, MOVE_TIMEOUT)).ok();
        self.lab
            .wait_up_to(MOVE_TIMEOUT, "the database to accept connections", open)
            .query(sql)
            .unwrap()
    }

    /// Commits 100 rows per second while `steps` runs. Then checks that every acknowledged row exists.
    fn under_load(&self, steps: impl FnOnce()) {
        let (stop, checksum) = (AtomicBool::new(false), "select sum(hashtext(text)) from filler");
        let before = self.query(checksum);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            scope.spawn(|| self.lab.client(|| self.commit_rows(&stop)));
            self.wait_for_commits();
            steps();
        });
        let stored: BTreeSet<u64> = self
            .query("select id from commits")
            .iter()
            .map(|id| id.parse().unwrap())
            .collect();
        let committed = self.committed.lock().unwrap();
        let lost: Vec<_> = committed.iter().filter(|(id, _)| !stored.contains(id)).collect();
        assert!(
            lost.is_empty(),
            "{} of {} rows were lost",
            lost.len(),
            committed.len()
        );
        assert_eq!(self.query(checksum), before);
        assert!(
            !self.witness.path().join("twice").exists(),
            "two servers ran at the same time"
        );
        println!("{} rows were committed, and none was lost", committed.len());
    }

    fn commit_rows(&self, stop: &AtomicBool) {
        let (mut session, mut due) = (None, Instant::now());
        for (id, node) in (0..)
            .zip((1..=MANAGERS).cycle())
            .take_while(|_| !stop.load(Ordering::Relaxed))
        {
            due = (due + COMMIT_INTERVAL).max(Instant::now());
            thread::sleep(due.saturating_duration_since(Instant::now()));
            session = session.or_else(|| Session::open(node, Duration::from_secs(2)).ok());
            match session
                .as_mut()
                .map(|session| session.query(&format!("insert into commits values ({id})")))
            {
                Some(Ok(_)) => self.committed.lock().unwrap().push((id, Instant::now())),
                _ => session = None,
            }
        }
    }

    fn wait_for_commits(&self) {
        let rows = || self.committed.lock().unwrap().len();
        let wanted = rows() + 50;
        self.lab
            .wait_up_to(MOVE_TIMEOUT, "more commits", || (rows() >= wanted).then_some(()));
    }

    /// Drains the database's node, and calls `meanwhile` with the numbers of the source and target nodes. Waits until
    /// the database commits rows on the target node, and returns the duration of the move.
    fn drain(&self, meanwhile: impl FnOnce(u8, u8)) -> Duration {
        let from = self.lab.running("db")[0].node;
        let to = WORKERS.into_iter().find(|node| *node != from).unwrap();
        self.lab.must(&format!("node update --availability active n{to}"));
        self.lab
            .must(&format!("node update --availability drain n{from}"));
        let start = Instant::now();
        meanwhile(from, to);
        let has_moved = || self.lab.running("db").first().is_some_and(|task| task.node == to);
        self.lab
            .wait_up_to(MOVE_TIMEOUT, "the database to move", || has_moved().then_some(()));
        let duration = start.elapsed();
        self.wait_for_commits();
        let committed = self.committed.lock().unwrap();
        let gaps = committed
            .windows(2)
            .filter(|pair| pair[1].1 > start)
            .map(|pair| pair[1].1 - pair[0].1);
        println!(
            "moved from n{from} to n{to} in {duration:?}; unavailable for {:?}",
            gaps.max().unwrap()
        );
        duration
    }
}

/// Under `make test-full`, this test moves a 1 GB volume. It then moves the volume six more times,
/// and crashes a node at a random time during each move.
#[test]
#[ignore = "slow"]
fn database_moves_without_losing_rows_despite_crashes() {
    let database = Database::start("dbmove", count(8, 1024));
    let lab = &database.lab;
    database.under_load(|| {
        database.drain(|_, _| {});
        // Use the duration of the second move to time the crashes. The first move is slower, because the target node
        // has neither the image nor an old copy of the volume.
        let duration = database.drain(|_, _| {});
        for round in 0..count(3, 6) {
            database.drain(|from, to| {
                let (victim, delay) = (
                    [from, to, leader(lab)][round % 3],
                    duration.mul_f64(rand::random()),
                );
                thread::sleep(delay);
                println!("crashing n{victim} after {delay:?}");
                lab.fault(&["crash", &format!("n{victim}")]);
                // In every second round, delay the reboot until the managers have marked the node as down.
                if round % 2 == 1 {
                    lab.wait_node_status(victim, "down");
                }
                lab.fault(&["start", &format!("n{victim}")]);
                lab.wait("the managers to be ready", || {
                    managers_ready(lab, MANAGERS).then_some(())
                });
            });
        }
    });
}
