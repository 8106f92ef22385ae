//! Measures the cost of network policy with many rules, and compares it with equivalent nftables rules.

use std::fmt::Write as _;

use mesh_policy::{Label, Policy};

use super::BenchError;
use super::load::{Load, NetPath, rates, serve};
use super::network_tests::world::{TARGET, VIP, World};
use super::packet::{ACK, SYN, syn, tcp};
use super::peers::Peer;
use super::rules::policy_of;
use super::run::Context;
use super::table::{Row, Target, median_f64};
use super::traffic::{feature_cost, on_one_cpu};
use super::world::{self, ANN, ANN_IF, At, BOB, BOB_IF};

const RULES: u32 = 10_000;

/// Returns a policy with [`RULES`] rules, of which one allows `caller` on the port [`TARGET`]. The API would reject
/// this many rules in one label. They stand in for the rules of many services, which share one map in the dataplane.
fn many_rules(service: &str, caller: &str) -> Result<Policy, BenchError> {
    let mut policy = policy_of(1, service, &[(Label::Allow, &format!("{caller}:{TARGET}"))]);
    for number in 1..RULES {
        let rules = mesh_policy::parse(Label::Allow, &format!("{caller}{number}:{TARGET}"), "")?;
        std::sync::Arc::make_mut(&mut policy.lists[0].rules).extend(rules);
    }
    Ok(policy)
}

/// Returns a stateful nftables filter that allows [`RULES`] pairs of source address and destination port. One pair
/// matches the benchmark's traffic.
fn nftables() -> Result<String, BenchError> {
    let mut elements = format!("10.2.1.2 . {TARGET}");
    for number in 1..RULES {
        write!(elements, ", 10.3.{}.{} . {TARGET}", number / 256, number % 256)?;
    }
    Ok(format!(
        "table ip bench {{
            set allowed {{ type ipv4_addr . inet_service; elements = {{ {elements} }}; }}
            chain forward {{
                type filter hook forward priority 0; policy drop;
                ct state established,related accept
                ip saddr . tcp dport @allowed accept
            }}
        }}\n"
    ))
}

/// Measures the overhead of 10,000 network policy rules. Reports the relative connection and request rates to a service
/// on another node, and the added time per packet on the fast path.
pub fn many(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        worlds[1].policies.insert(1, many_rules("task1", "task2")?);
        worlds[1].apply().await;
        worlds.iter().try_for_each(|world| serve(&world.task(1).netns))?;
        let [off, on] = worlds
            .each_ref()
            .map(|world| NetPath::new(&world.task(2).netns, VIP, TARGET));
        let routers = [
            Peer::bare(|routed| &routed.across).await?,
            Peer::bare(|routed| &routed.across).await?,
        ];
        routers[1].load_nftables(&nftables()?)?;
        for load in [Load::Connections, Load::Requests] {
            let bare = &routers[0].path;
            let theirs = format!("{:.2}", rates(&[bare, &routers[1].path], load)?[1].ratio);
            rows.extend(feature_cost(
                [bare, &off, &on],
                load,
                &theirs,
                "× without rules",
                0.97,
            )?);
        }
        Ok(())
    })?;
    let mut world = world::World::new();
    let (ann, bob) = ("10.0.1.10:40000", "10.0.1.11:80");
    world.set_service(ANN, "app", 0);
    world.guard(BOB, &many_rules("db", "app")?);
    world.task(ANN_IF, &syn(ann, bob)).redirected();
    world.task(BOB_IF, &tcp(bob, ann, SYN | ACK)).redirected();
    let (program, ifindex, frame) = At::Task(ANN_IF).frame(&tcp(ann, bob, ACK).seq(1001, 1001));
    let mut time = |policy| {
        world.set_service(BOB, "db", policy);
        f64::from(world.time(
            program,
            Context {
                ifindex,
                ..Context::default()
            },
            &frame,
        ))
    };
    let added = median_f64((0..41).map(|_| time(1) - time(0)));
    rows.push(Row::new(
        "added time for a cached flow",
        "",
        added,
        "ns",
        Target::AtMost(2.0),
    ));
    Ok(())
}
