//! Places numbered orders in the example stack with `mesh.protocol`, and compares the responses with the database.

use std::collections::BTreeSet;
use std::mem;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use mesh_lab::site::ipv6_address;

use crate::support::gateway::{Authority, HOST, URL, wait_served};
use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::shop::{PORT, Shop};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::post;

/// Delays each commit, so that most faults interrupt an order that is stored anyway.
const SLOW_COMMITS: &str = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()";
/// Makes PostgreSQL free the connections of crashed nodes.
const KEEPALIVES: &str =
    "ALTER ROLE postgres SET tcp_keepalives_idle = 20; ALTER ROLE postgres SET tcp_keepalives_interval = 5";
const STORED_ORDERS: &str = "SELECT item FROM orders WHERE item LIKE 'load-%'";

/// The published port of `web`, which listens on IPv6. Connections to nginx's port are translated to IPv4.
const WEB_PORT: u16 = 8081;
const HTTPS_PORT: u16 = 443;

/// Returns the address to which each client sends its orders.
fn entrances() -> [SocketAddr; 7] {
    let ipv4 = |node, port| on(node, port).into();
    let ipv6 = |node, port| (ipv6_address(*on(node, port).ip()), port).into();
    [
        ipv4(1, PORT),
        ipv4(1, HTTPS_PORT),
        ipv4(2, HTTPS_PORT),
        ipv4(3, HTTPS_PORT),
        ipv6(1, HTTPS_PORT),
        ipv6(2, PORT),
        ipv6(3, WEB_PORT),
    ]
}

/// The example stack on three nodes, and the results of its clients.
pub struct Orders {
    pub shop: Shop,
    authority: Authority,
    next: AtomicUsize,
    confirmed: Mutex<BTreeSet<String>>,
    failures: Mutex<Vec<String>>,
    /// Each client's number of successes since its last failure.
    streaks: [AtomicUsize; 7],
}

impl Orders {
    pub fn deploy(lab: Lab) -> Self {
        let authority = Authority::new();
        authority.create_secret(&lab, "certificate", HOST);
        let orders = Self {
            shop: Shop::deployed(lab, "-c tests/lab/support/orders/shop.yaml"),
            authority,
            next: AtomicUsize::new(0),
            confirmed: Mutex::default(),
            failures: Mutex::default(),
            streaks: Default::default(),
        };
        orders.shop.sql(&format!("{SLOW_COMMITS}; {KEEPALIVES}"));
        orders.shop.lab.must("swarm update --ipv6 on");
        orders
            .shop
            .lab
            .must("service update -q --label-add mesh.translate-ipv6=on shop_proxy");
        orders.shop.lab.must(&format!(
            "service update -q --label-add mesh.https={HOST}:3000 --label-add mesh.route.certificate=certificate \
             --publish-add {WEB_PORT}:3000 shop_web"
        ));
        wait_served(&orders.shop.lab, 1..=3, URL);
        orders
    }

    /// Runs `work` while clients order through published ports and gateways, over IPv4 and IPv6.
    pub fn during(&self, work: impl FnOnce()) {
        let stop = &AtomicBool::new(false);
        thread::scope(|scope| {
            let _guard = StopOnDrop(stop);
            for (to, streak) in entrances().into_iter().zip(&self.streaks) {
                scope.spawn(move || self.shop.lab.client(|| self.order(to, streak, stop)));
            }
            work();
        });
    }

    fn order(&self, to: SocketAddr, streak: &AtomicUsize, stop: &AtomicBool) {
        let mut gateway = (to.port() == HTTPS_PORT).then(|| self.authority.client(to, HOST));
        while !stop.load(Relaxed) {
            let item = format!("load-{}", self.next.fetch_add(1, Relaxed));
            let sent = match &mut gateway {
                Some(client) => client.send("POST /orders", &item),
                None => post(to, "/orders", &item),
            };
            if let Err(error) = sent {
                streak.store(0, Relaxed);
                self.failures
                    .lock()
                    .unwrap()
                    .push(format!("{} client of {to}: {error}", jiff::Timestamp::now()));
                thread::sleep(Duration::from_millis(300));
            } else {
                streak.fetch_add(1, Relaxed);
                self.confirmed.lock().unwrap().insert(item);
            }
        }
    }

    /// Returns the errors since the previous call.
    pub fn take_failures(&self) -> Vec<String> {
        mem::take(&mut self.failures.lock().unwrap())
    }

    /// Waits until every task that should run is running, and every other task has ended.
    pub fn wait_tasks(&self) {
        self.shop
            .lab
            .wait_up_to(Duration::from_mins(3), "the tasks to settle", || {
                thread::sleep(Duration::from_secs(1));
                let tasks = self.shop.lab.cluster("/tasks");
                let mut states = tasks
                    .as_array()?
                    .iter()
                    .map(|it| (&it["DesiredState"], &it["Status"]["State"]));
                states
                    .all(|(desired, state)| {
                        desired != "ready" && (desired == "running") == (state == "running")
                    })
                    .then_some(())
            });
    }

    /// Waits until the tasks have settled, and each client has then placed 20 orders in a row.
    pub fn wait_recovered(&self) {
        self.wait_tasks();
        for streak in &self.streaks {
            streak.store(0, Relaxed);
        }
        self.shop
            .lab
            .wait_up_to(Duration::from_mins(2), "all clients to be served", || {
                self.streaks.iter().all(|it| it.load(Relaxed) >= 20).then_some(())
            });
    }

    /// Returns the orders that have been confirmed so far.
    pub fn confirmed(&self) -> BTreeSet<String> {
        self.confirmed.lock().unwrap().clone()
    }

    /// Stops expecting those of the `exposed` orders that the database lacks, and returns their number.
    pub fn give_up_lost(&self, exposed: &BTreeSet<String>) -> usize {
        let rows = self.shop.sql(STORED_ORDERS);
        let lost = exposed - &rows.lines().map(str::to_owned).collect();
        self.confirmed.lock().unwrap().retain(|it| !lost.contains(it));
        lost.len()
    }

    /// Asserts that each of the `confirmed` orders is stored, and no order twice. Returns the number of other rows.
    pub fn assert_stored_once(&self, confirmed: &BTreeSet<String>) -> usize {
        let rows = self.shop.sql(STORED_ORDERS);
        let mut stored = BTreeSet::new();
        let repeated: Vec<_> = rows.lines().filter(|item| !stored.insert(*item)).collect();
        let lost: Vec<_> = confirmed
            .iter()
            .filter(|item| !stored.contains(item.as_str()))
            .collect();
        println!(
            "{:?} orders sent, {} confirmed, {} stored",
            self.next,
            confirmed.len(),
            stored.len()
        );
        assert!(
            !confirmed.is_empty() && lost.is_empty() && repeated.is_empty(),
            "lost {lost:?}, repeated {repeated:?}"
        );
        stored.len() - confirmed.len()
    }
}
