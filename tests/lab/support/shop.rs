//! Deploys the example stack, a web shop, and places orders in it.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::CLIENT_ADDRESS;
use serde_json::Value;

use crate::support::dns_client::addresses;
use crate::support::docs;
use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::tasks::inside;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{IO_TIMEOUT, Load, assert_no_failures, paced, post};

pub const NODES: u8 = 3;
pub const PORT: u16 = 8080;
/// Total orders per second, spread over `CLIENTS` clients.
const RATE: u32 = 100;
const CLIENTS: u32 = 10;
/// Maximum time to wait for a service update, for a node drain, or for the example shop to process all orders. The
/// timeout is long because processing orders keeps a slow machine's CPUs busy while new tasks start.
pub const ROLLOUT_TIMEOUT: Duration = Duration::from_mins(5);
/// The services whose definition depends on the variable `RELEASE` in the compose file.
const CHANGED: [&str; 5] = ["shop_proxy", "shop_web", "shop_app", "shop_orders", "shop_worker"];
/// The services that accept connections, with their ports.
pub const SERVERS: [(&str, u16); 6] = [
    ("proxy", 80),
    ("web", 3000),
    ("app", 8000),
    ("orders", 50051),
    ("cache", 6379),
    ("db", 5432),
];
/// The command that deploys the shop without the shutdown recipes, up to the stack's name.
pub const DEPLOY: &str = "meshctl stack deploy --dialect swarm -c docs/examples/stack/compose.yaml";
/// The option that adds the shutdown recipes.
pub const RECIPES: &str = "-c docs/examples/stack/graceful.yaml";
/// The connections that the example shop makes.
const USED_PAIRS: [&str; 8] = [
    "proxy>web:3000",
    "web>app:8000",
    "app>orders:50051",
    "app>cache:6379",
    "orders>db:5432",
    "worker>cache:6379",
    "worker>db:5432",
    "worker>client:9000",
];

/// The order numbers that the example shop has reported to the test's webhook server.
type Notified = Arc<Mutex<BTreeSet<u64>>>;

/// The example stack, running in a lab.
pub struct Shop {
    pub lab: Lab,
    pub notified: Notified,
    /// The nodes that receive the orders.
    entrances: Vec<u8>,
    /// Number of clients that place orders.
    clients: u32,
}

impl Drop for Shop {
    /// Prints the application's errors after a failure, because a client sees only status 502.
    fn drop(&mut self) {
        if thread::panicking() {
            for service in ["shop_web", "shop_app", "shop_orders"] {
                print!(
                    "{}",
                    self.lab
                        .ctl(&["service", "logs", "-t", "--tail", "20", service])
                        .stderr
                );
            }
        }
    }
}

impl Shop {
    /// Starts the webhook server in `lab`. Then runs `commands` to deploy the example stack, which is a web
    /// shop.
    pub fn open(lab: Lab, commands: &[String]) -> Self {
        let notified = listen(&lab);
        let shop = Self {
            lab,
            notified,
            entrances: (1..=NODES).collect(),
            clients: CLIENTS,
        };
        for command in commands {
            shop.run(command);
        }
        shop
    }

    /// Deploys the example stack in `lab`, which must have three nodes, with the commands from the documentation.
    ///
    /// `recipes` is empty, or adds a Compose file as [`RECIPES`] does.
    pub fn deployed(lab: Lab, recipes: &str) -> Self {
        Self::with_database_on(lab, 1, recipes)
    }

    /// Deploys the example stack as [`Self::deployed`] does, but with the database on `node`.
    pub fn with_database_on(lab: Lab, node: u8, recipes: &str) -> Self {
        let adapt = |it: &String| {
            it.replace(RECIPES, recipes)
                .replace("data=yes n1", &format!("data=yes n{node}"))
        };
        let commands: Vec<_> = documented_commands().iter().map(adapt).collect();
        Self::open(lab, &commands[deployment(&commands)])
    }

    /// Deploys the example stack on the two workers of `lab`, which also receive a light load. The managers have no tasks,
    /// but would accept some.
    pub fn on_workers(lab: Lab, managers: u8) -> Self {
        let set = |lab: &Lab, availability| {
            (1..=managers).for_each(|node| {
                drop(lab.must(&format!("node update --availability {availability} n{node}")));
            });
        };
        set(&lab, "pause");
        let mut shop = Self::with_database_on(lab, managers + 1, RECIPES);
        set(&shop.lab, "active");
        (shop.entrances, shop.clients) = (vec![managers + 1, managers + 2], 2);
        shop
    }

    /// Runs `command` in a shell, asserts that it succeeds, and returns its standard error.
    pub fn run(&self, command: &str) -> String {
        let begun = Instant::now();
        let ran = self.lab.shell(
            docs::REPOSITORY,
            &format!("export DOCKER_HOST=$MESH_HOST\n{command}"),
        );
        assert_eq!(ran.code, 0, "{ran:?}");
        println!("{:?} {command}", begun.elapsed());
        ran.stderr
    }

    /// Sends `POST /orders` requests to the nodes in round-robin order until `stop` is set.
    pub fn order(&self, client: u32, stop: &AtomicBool) -> Load {
        let ports: Vec<SocketAddrV4> = self.entrances.iter().map(|node| on(*node, PORT)).collect();
        self.lab.client(|| {
            paced(RATE / CLIENTS, stop, |turn| {
                let (to, started) = (ports[turn % ports.len()], Instant::now());
                let answer = post(to, "/orders", &format!("load {client}-{turn}"));
                answer
                    .map(|_| started.elapsed())
                    .map_err(|error| format!("{to}: {error}"))
            })
        })
    }

    /// Runs `work` while all clients place orders.
    pub fn under_load(&self, work: impl FnOnce()) -> Vec<Load> {
        let ended = &AtomicBool::new(false);
        thread::scope(|scope| {
            let stop_guard = StopOnDrop(ended);
            let loads: Vec<_> = (0..self.clients)
                .map(|client| scope.spawn(move || self.order(client, ended)))
                .collect();
            work();
            drop(stop_guard);
            loads.into_iter().map(|load| load.join().unwrap()).collect()
        })
    }

    /// Asserts that every request of `loads` has succeeded and has its row in the database.
    pub fn assert_stored(&self, loads: &[Load]) {
        let done = assert_no_failures(loads) as u64;
        assert_eq!(
            self.query_database("SELECT count(DISTINCT item) FROM orders WHERE item LIKE 'load %'"),
            done
        );
    }

    /// Waits until the services in [`CHANGED`] have finished updating and all their tasks run `release`.
    pub fn wait_released(&self, release: &str) {
        for service in CHANGED {
            self.lab.wait_up_to(
                ROLLOUT_TIMEOUT,
                &format!("{service} to run release {release}"),
                || {
                    let shown = self.lab.cluster(&format!("/services/{service}"));
                    let is_new = self
                        .lab
                        .running(service)
                        .iter()
                        .all(|task| is_of(&task.value, release));
                    (is_new && shown["UpdateStatus"]["State"] == "completed").then_some(())
                },
            );
        }
    }

    pub fn drain(&self, node: u8) {
        let name = node_name(node).to_string();
        self.lab
            .ctl(&["node", "update", "--availability", "drain", &name])
            .ok();
        self.lab
            .wait_up_to(ROLLOUT_TIMEOUT, "all tasks to leave the drained node", || {
                let services = self.lab.cluster("/services");
                let names = services
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|service| service["Spec"]["Name"].as_str());
                let mut running = names.flat_map(|name| self.lab.running(name.unwrap()));
                running.all(|task| task.node != node).then_some(())
            });
    }

    /// Deploys the labels that `policy learn` prints, and denies all other traffic.
    pub fn enforce_learned_policy(&self) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().display();
        self.run(&format!(
            "meshctl policy learn shop | tee {path} >&2
             RELEASE=3 {DEPLOY} {RECIPES} -c {path} shop
             meshctl swarm update --policy deny"
        ));
        self.lab.wait_converged();
    }

    /// Asserts that the network policy allows only the connections in `USED_PAIRS`. Each service tries every server on
    /// its networks, and two ports outside the cluster.
    pub fn assert_only_used_pairs_connect(&self) {
        let _other_server = self
            .lab
            .client(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9001)).unwrap());
        let mut connected = Vec::new();
        for caller in ["proxy", "web", "app", "orders", "worker", "cache", "db"] {
            let task = self.lab.running(&format!("shop_{caller}")).remove(0);

            inside(&self.lab, &task, || {
                let inside = SERVERS.into_iter().filter(|(name, _)| *name != caller);
                let inside = inside.filter_map(|(name, port)| Some((name, *addresses(name).first()?, port)));
                for (name, address, port) in
                    inside.chain([9000, 9001].map(|port| ("client", CLIENT_ADDRESS, port)))
                {
                    match TcpStream::connect((address, port)) {
                        Ok(_) => connected.push(format!("{caller}>{name}:{port}")),
                        Err(error) => {
                            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{caller} to {name}");
                        }
                    }
                }
            });
        }
        assert_eq!(connected, USED_PAIRS);
    }

    pub fn sql(&self, sql: &str) -> String {
        self.lab
            .ctl(&["exec", "shop_db.1", "psql", "-U", "postgres", "-Atc", sql])
            .ok()
    }

    pub fn query_database(&self, sql: &str) -> u64 {
        self.sql(sql).trim().parse().unwrap()
    }
}

/// Starts a webhook server on the lab's client host, outside the cluster. The shop's worker service calls the webhook
/// to report the orders that it has processed.
fn listen(lab: &Lab) -> Notified {
    let notified = Notified::default();
    let listener = lab.client(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9000)).unwrap());
    let seen = Arc::clone(&notified);
    thread::spawn(move || {
        for stream in listener.incoming() {
            handle_webhook(stream.unwrap(), &seen);
        }
    });
    notified
}

fn handle_webhook(mut stream: TcpStream, notified: &Notified) {
    stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    // Return if the connection closes without a request. This can happen when the example shop's `worker` service is
    // stopped while it calls the webhook.
    let Some(first) = lines.next() else { return };
    let orders = first
        .strip_prefix("GET /?orders=")
        .and_then(|rest| rest.split_once(' '))
        .unwrap()
        .0;
    notified
        .lock()
        .unwrap()
        .extend(orders.split(',').map(|order| order.parse::<u64>().unwrap()));
    lines.find(String::is_empty);
    let _ = stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n");
}

/// Returns whether a task belongs to the given `release` of the example stack, judging by its image tag or the name of
/// its nginx config.
fn is_of(task: &Value, release: &str) -> bool {
    let container = &task["Spec"]["ContainerSpec"];
    let image = container["Image"].as_str().unwrap();
    image.contains(&format!(":{release}@"))
        || container["Configs"][0]["ConfigName"] == format!("nginx-{release}")
}

pub fn documented_commands() -> Vec<String> {
    let commands = docs::commands("docs/guides/example-stack.md", Some("Deploy the example stack"));
    commands.into_iter().map(|(_, command)| command).collect()
}

/// Returns the index range of the `commands` that deploy the shop's first release. Earlier commands start the cluster
/// and the webhook server, which the tests set up themselves. The first command after the range deploys the second
/// release.
pub fn deployment(commands: &[String]) -> Range<usize> {
    let find = |start| {
        commands
            .iter()
            .position(|command| command.starts_with(start))
            .unwrap()
    };
    find("docs/examples/")..find("RELEASE=2 ")
}
