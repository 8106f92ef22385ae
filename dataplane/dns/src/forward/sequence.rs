//! Upstreams asked in the order of resolv.conf, because that may put a server with internal names before a public one: the
//! next one only when one is silent, refuses or fails, and never because one says that there is no such name.
//!
//! hickory-resolver's `NameServerPool` cannot do this. It stops at the first SERVFAIL or REFUSED, and with a fixed
//! order an unresponsive first server uses up the whole deadline of every query.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_resolver::net::NetError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::upstream::{self, UpstreamQuery};

/// A server that has said nothing for so long is silent: the next one is asked, too.
const SILENCE: Duration = Duration::from_secs(1);
/// A server that has left a question open for so long is asked whether it is there: the name may be what is slow.
const DOUBT: Duration = Duration::from_millis(500);
/// How often a silent server is tried beside the others, to see whether it answers again.
const TRIAL: Duration = Duration::from_secs(1);
/// How often the whole list is gone through.
const ROUNDS: usize = 2;

/// Which servers say nothing, whatever they are asked.
#[derive(Debug, Default)]
pub struct SilentServers(Mutex<HashMap<SocketAddr, Server>>);

/// What is known of one.
#[derive(Debug, Default)]
struct Server {
    /// When it said anything last.
    heard: Option<Instant>,
    /// When it was last asked whether it is there.
    probed: Option<Instant>,
    /// It is silent, and this is the time of its next trial.
    trial: Option<Instant>,
}

impl SilentServers {
    /// Whom to ask now, and how long to wait for each before the next one is asked, too. Silent servers are not waited for
    /// as long as there are others.
    fn turns(&self, servers: &[SocketAddr], now: Instant) -> Vec<(SocketAddr, Duration)> {
        let mut known = self.lock();
        if servers.iter().all(|server| known.get(server).is_some_and(|known| known.trial.is_some())) {
            return servers.iter().map(|server| (*server, SILENCE)).collect();
        }
        let turn = |server: &SocketAddr| match known.get_mut(server).and_then(|known| known.trial.as_mut()) {
            None => Some((*server, SILENCE)),
            Some(trial) if *trial <= now => {
                *trial = now + TRIAL;
                Some((*server, Duration::ZERO))
            }
            Some(_) => None,
        };
        servers.iter().filter_map(turn).collect()
    }

    /// Whether to probe a server for a question that is open since `asked`: one probe serves all that are.
    fn take_probe(&self, server: SocketAddr, asked: Instant, now: Instant) -> bool {
        let mut known = self.lock();
        let known = known.entry(server).or_default();
        let is_due = known.heard.max(known.probed) < Some(asked);
        if is_due {
            known.probed = Some(now);
        }
        is_due
    }

    /// A question is open since `asked`, for too long: the server is silent, unless it has said anything else since.
    fn add(&self, server: SocketAddr, asked: Instant, now: Instant) {
        let mut known = self.lock();
        let known = known.entry(server).or_default();
        if known.heard < Some(asked) {
            known.trial.get_or_insert(now + TRIAL);
        }
    }

    fn remove(&self, server: SocketAddr, now: Instant) {
        self.lock().insert(server, Server { heard: Some(now), ..Server::default() });
    }

    /// Every change of the map is one step.
    fn lock(&self) -> MutexGuard<'_, HashMap<SocketAddr, Server>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Questions that are under way, with whom they were sent to.
type Asked = JoinSet<(SocketAddr, Result<Message, NetError>)>;

/// The answer of the first server that has one, and which that is.
pub async fn ask(
    request: &UpstreamQuery,
    servers: &[SocketAddr],
    silent: &Arc<SilentServers>,
) -> Option<(SocketAddr, Message)> {
    let mut asked = Asked::new();
    let found = ask_all(request, servers, silent, &mut asked).await;
    // Whether the others answer at all is of use to the next question.
    asked.detach_all();
    found
}

async fn ask_all(
    request: &UpstreamQuery,
    servers: &[SocketAddr],
    silent: &Arc<SilentServers>,
    asked: &mut Asked,
) -> Option<(SocketAddr, Message)> {
    for _ in 0..ROUNDS {
        for (server, patience) in silent.turns(servers, Instant::now()) {
            let (request, silent) = (request.clone(), Arc::clone(silent));
            asked.spawn(async move { (server, ask_one(server, &request, &silent).await) });
            if let Some(found) = first_answer(asked, server, patience).await {
                return Some(found);
            }
        }
    }
    while let Some(done) = asked.join_next().await {
        if let Some(found) = done.ok().and_then(answer) {
            return Some(found);
        }
    }
    None
}

async fn ask_one(
    server: SocketAddr,
    request: &UpstreamQuery,
    silent: &SilentServers,
) -> Result<Message, NetError> {
    let asked = Instant::now();
    let said = tokio::select! {
        said = upstream::query(server, request) => said,
        never = doubt(server, asked, silent) => match never {},
    };
    if said.is_ok() {
        silent.remove(server, Instant::now());
    }
    said
}

/// Finds out whether a server is silent, as long as a question is open that it got at `asked`.
async fn doubt(server: SocketAddr, asked: Instant, silent: &SilentServers) -> Infallible {
    sleep(DOUBT).await;
    let deadline = asked + SILENCE;
    if silent.take_probe(server, asked, Instant::now())
        && let Ok(Ok(())) = timeout_at(deadline, upstream::probe(server)).await
    {
        silent.remove(server, Instant::now());
    }
    sleep_until(deadline).await;
    silent.add(server, asked, Instant::now());
    std::future::pending().await
}

/// Waits for an answer until `server` has failed or was silent for too long. One that was asked before may still come first.
async fn first_answer(
    asked: &mut Asked,
    server: SocketAddr,
    patience: Duration,
) -> Option<(SocketAddr, Message)> {
    let wait = async {
        while let Some(done) = asked.join_next().await {
            let Ok((from, said)) = done else { continue };
            match answer((from, said)) {
                None if from == server => return None,
                None => {}
                found => return found,
            }
        }
        None
    };
    timeout(patience, wait).await.ok().flatten()
}

/// What counts as an answer: that there is no such name, too.
fn answer((from, said): (SocketAddr, Result<Message, NetError>)) -> Option<(SocketAddr, Message)> {
    match said {
        Ok(message)
            if matches!(message.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain) =>
        {
            Some((from, message))
        }
        Ok(message) => {
            tracing::debug!(upstream = %from, code = %message.metadata.response_code, "upstream has no answer");
            None
        }
        Err(error) => {
            tracing::debug!(upstream = %from, %error, "upstream does not answer");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::RecordType;

    use super::*;

    fn query(name: &str) -> UpstreamQuery {
        let query = Query::query(name.parse().unwrap(), RecordType::A);
        UpstreamQuery { query, dnssec_ok: false, checking_disabled: false }
    }

    #[test]
    fn silent_servers_are_tried_now_and_then_and_not_waited_for() {
        let all: Vec<SocketAddr> = (1..=3).map(|last| SocketAddr::from(([192, 0, 2, last], 53))).collect();
        let (silent, start) = (SilentServers::default(), Instant::now());
        let asked = |after: Duration| silent.turns(&all, start + after);
        let everybody = [(all[0], SILENCE), (all[1], SILENCE), (all[2], SILENCE)];
        assert_eq!(asked(Duration::ZERO), everybody);
        silent.add(all[0], start, start);
        assert_eq!(asked(Duration::ZERO), everybody[1..]);
        assert_eq!(asked(TRIAL), [(all[0], Duration::ZERO), everybody[1], everybody[2]]);
        assert_eq!(asked(TRIAL), everybody[1..], "one trial at a time");
        silent.add(all[1], start, start);
        silent.add(all[2], start, start);
        assert_eq!(asked(Duration::ZERO), everybody, "there is nobody else");
        silent.remove(all[0], start);
        assert_eq!(asked(Duration::ZERO), everybody[..1]);
    }

    /// Runs on virtual time, which advances only while the query waits for a timer.
    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_delays_only_the_first_query() {
        let sockets = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
        let servers = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
        sockets[1].set_nonblocking(true).unwrap();
        let silent = Arc::default();
        let mut delays = Vec::new();
        for name in ["first.", "second."] {
            let (query, start) = (query(name), Instant::now());
            let mut packet = [0; 512];
            let reaches_second_server = async {
                while !sockets[1].recv(&mut packet).is_ok_and(|length| {
                    Message::from_vec(&packet[..length]).unwrap().queries == [query.query.clone()]
                }) {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::select! {
                _ = ask(&query, &servers, &silent) => panic!("no server responds"),
                () = reaches_second_server => delays.push(start.elapsed().as_secs()),
            }
        }
        assert_eq!(delays, [SILENCE.as_secs(), 0]);
    }

    #[tokio::test]
    async fn closed_port_is_reported_without_timeout() {
        // A connected socket reserves the port but rejects datagrams from other sources with an ICMP error.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = socket.local_addr().unwrap();
        socket.connect(server).unwrap();
        let error = upstream::query(server, &query("example.")).await.unwrap_err();
        let refused = std::io::ErrorKind::ConnectionRefused;
        assert!(matches!(&error, NetError::Io(error) if error.kind() == refused), "{error}");
    }

    #[test]
    fn open_questions_share_a_probe_and_any_answer_will_do() {
        let (server, next) = (SocketAddr::from(([192, 0, 2, 1], 53)), SocketAddr::from(([192, 0, 2, 2], 53)));
        let (silent, start) = (SilentServers::default(), Instant::now());
        assert!(silent.take_probe(server, start, start + DOUBT));
        assert!(!silent.take_probe(server, start + DOUBT / 2, start + DOUBT));
        silent.remove(server, start + DOUBT);
        silent.add(server, start, start + SILENCE);
        assert_eq!(silent.turns(&[server, next], start + SILENCE)[0], (server, SILENCE));
    }
}
