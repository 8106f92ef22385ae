//! Tests that an owner which exhausts its share of a manager's resources disturbs neither the example shop nor other
//! users and nodes.

use std::fs;
use std::io::{Read, Write};
use std::iter;
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use mesh_identity::certificate_from_pem;
use mesh_lab::layout::Machine;
use mesh_model::id::TaskId;
use mesh_model::object::{CopyState, TaskState, VolumeCopy, VolumeReport};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::agent_message::Kind;
use mesh_rpc::proto::images_client::ImagesClient;
use mesh_rpc::proto::{AttachRequest, AttachedNetwork, FetchImageRequest, Heartbeat};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::support::call::{Outcome, call};
use crate::support::harness::{CmdOutput, Lab, TIMEOUT, node_name};
use crate::support::images::import_program;
use crate::support::nodes::on;
use crate::support::rogue_worker::{self, NODE, Rogue, Session};
use crate::support::shop::Shop;
use crate::support::tasks::{address, inside};

/// A function that exhausts a resource, calls its second argument meanwhile, and then checks the recovery.
type Flood = fn(&World, &dyn Fn());

/// The floods, each with a part of doctor's finding. `ROGUE` stands for the hostile worker. The finding is empty where
/// the limit only delays its owner or prunes old data.
const FLOODS: [(Flood, &str); 19] = [
    (
        |world, check| idle_connections(world, Machine::Client, 2377, check),
        "client 192.0.2.200 opened too many",
    ),
    (
        |world, check| idle_connections(world, Machine::Node(node_name(NODE)), 2376, check),
        "client 192.0.2.14 opened too",
    ),
    (connections, "user eve used up its share"),
    (large_bodies, ""),
    (unread_responses, ""),
    (queries, ""),
    (followed_logs, "user eve used up its share"),
    (unread_assignments, "ROGUE has left 64 MiB"),
    (task_connections, "task TASK used up its share"),
    (node_connections, "ROGUE opened too many connections"),
    (inbox, ""),
    (large_reports, "ROGUE sent a description"),
    (crash_loop, ""),
    (flapping_statuses, "ROGUE changes the statuses"),
    (image_transfers, "ROGUE fetched too many images"),
    (
        |world, check| containers(world, "small", "half of the available addresses", check),
        "ROGUE exceeded its",
    ),
    (events, "service noisy filled the event history"),
    (audit_records, "user uid:0 filled the audit trail"),
    (
        |world, check| {
            containers(world, "large", "maximum of 1000 attached containers", &|| {
                ping_sweep(world, check);
            });
        },
        "ROGUE exceeded its",
    ),
];

/// A Perl program that keeps as many streams and idle connections on the discovery socket as it can get.
const HOG: &str = r#"$SIG{PIPE} = "IGNORE";
    while (1) {
        socket(my $s, 1, 1, 0); connect($s, pack("S a108", 1, "/discovery/meshd.sock"));
        syswrite($s, "GET /events HTTP/1.1\r\nhost: x\r\n\r\n") if ++$count < 200;
        if ($count < 200) { push @streams, $s } else { $idle[$count % 600] = $s }
        select(undef, undef, undef, 0.01);
    }"#;

struct World<'a> {
    lab: &'a Lab,
    rogue: Rogue,
    /// The directory with the certificates of the viewers bob and eve, and of the admins ann and max.
    users: TempDir,
}

impl World<'_> {
    fn findings(&self) -> String {
        self.lab.ctl(&["doctor", "--local"]).stdout
    }

    fn as_user(&self, user: &str, line: &str) -> String {
        self.try_as_user(user, line).ok()
    }

    fn try_as_user(&self, user: &str, line: &str) -> CmdOutput {
        let line = format!(
            "unset MESH_HOST; timeout 120 meshctl -H tcp://192.0.2.11:2376 --cert-path {user} {line}"
        );
        self.lab.client(|| self.lab.shell(&self.users, &line))
    }

    /// Checks that a viewer, an admin, a client of the discovery socket and an honest worker are served.
    fn assert_others_work(&self) {
        self.as_user("bob", "events --since 1s --until 0s");
        self.as_user("ann", "service scale probe=2");
        self.lab.must("service scale probe=0");
        let discovery = "unix:///run/mesh/discovery/meshd.sock events --since 1s --until 0s";
        self.lab
            .shell("/", &format!("meshctl lab exec n1 -- meshctl -H {discovery}"))
            .ok();
    }

    /// Creates the service `doomed` on the rogue, and waits until the rogue has `replicas` tasks.
    fn assign(&self, replicas: usize, options: &str) -> (Session, Vec<TaskId>) {
        let session = self.rogue.session(|_| {});
        let place = format!("--name doomed --constraint node.hostname==n{NODE} --replicas {replicas}");
        self.lab.must(&format!("service create -d {place} {options}"));
        let assigned =
            || Some(rogue_worker::tasks(self.lab, &["assigned"])).filter(|it| it.len() == replicas);
        (session, self.lab.wait("tasks on the rogue", assigned))
    }

    /// Reports that all tasks of the rogue have ended, and waits until the manager has removed them.
    fn end_tasks(&self, session: &Session) {
        self.lab.ctl(&["service", "rm", "doomed"]);
        self.lab.wait_up_to(4 * TIMEOUT, "the rogue's tasks to end", || {
            let tasks = rogue_worker::tasks(self.lab, &["assigned", "running"]);
            session.report(&tasks, TaskState::Failed, "");
            thread::sleep(Duration::from_millis(200));
            tasks.is_empty().then_some(())
        });
    }
}

fn idle_connections(world: &World, from: Machine, port: u16, check: &dyn Fn()) {
    let connect = |_| TcpStream::connect(("192.0.2.11", port)).unwrap();
    let mut held: Vec<_> = world.lab.inside(from, || (0..300).map(connect).collect());
    check();
    let mut newest = held.pop().unwrap();
    newest.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(
        newest.read(&mut [0]).unwrap(),
        0,
        "the manager should close an idle connection"
    );
}

fn task_connections(world: &World, check: &dyn Fn()) {
    world.lab.must(
        "service create -q --name hog --constraint node.hostname==n1 --stop-grace-period 1s \
         --mount type=bind,source=/run/mesh/discovery,target=/discovery,readonly \
         test/perl:1 /usr/bin/perl /config.yml",
    );
    let task = world.lab.running("hog").remove(0).id;
    let request = r#"socket($s, 1, 1, 0); connect($s, pack("S a108", 1, "/discovery/meshd.sock"));
        $SIG{PIPE} = "IGNORE"; syswrite($s, "GET /_ping HTTP/1.0\r\n\r\n"); print <$s>"#;
    world.lab.wait("the task's connections to be refused", || {
        let response = world.lab.ctl(&["exec", &task, "/usr/bin/perl", "-e", request]);
        response
            .stdout
            .contains("too many open connections")
            .then_some(())
    });
    check();
    world.lab.must("service rm hog");
}

fn node_connections(world: &World, check: &dyn Fn()) {
    let _held: Vec<_> = (0..20).map(|_| world.rogue.connect()).collect();
    check();
}

fn inbox(world: &World, check: &dyn Fn()) {
    let session = world.rogue.session(|_| {});
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..20 {
                (0..1000).for_each(|number| {
                    session.send(Kind::Heartbeat(Heartbeat {
                        number,
                        ..Heartbeat::default()
                    }));
                });
                thread::sleep(Duration::from_millis(200));
            }
        });
        check();
    });
}

/// Assigns 6 MB of configs to the rogue again and again, while it reads nothing.
fn unread_assignments(world: &World, check: &dyn Fn()) {
    let lab = world.lab;
    lab.shell(
        "/",
        "for n in {1..12}; do head -c 500000 /dev/zero | meshctl config create c$n -; done",
    )
    .ok();
    let configs: Vec<_> = (1..=12).map(|number| format!("--config c{number}")).collect();
    let (session, _) = world.assign(0, &format!("{} mesh/whoami:1", configs.join(" ")));
    let paused = session.reading.blocking_lock();
    let is_closed = || world.findings().contains("assignments unread");
    lab.wait_up_to(4 * TIMEOUT, "the session to be closed", || {
        lab.must("service scale -d doomed=1");
        let assigned =
            || Some(rogue_worker::tasks(lab, &["assigned"])).filter(|it| !it.is_empty() || is_closed());
        let tasks = lab.wait("a task on the rogue", assigned);
        lab.must("service scale -d doomed=0");
        session.report(&tasks, TaskState::Shutdown, "");
        thread::sleep(Duration::from_millis(500));
        is_closed().then_some(())
    });
    check();
    drop(paused);
    // A new session shares the limit, so it would be closed while the old assignments are unread.
    world.rogue.run(session.ended).unwrap();
    world.end_tasks(&world.rogue.session(|_| {}));
}

/// Lets a task ping the rogue's 1,000 containers, while a neighbour on the same node needs its own replies.
fn ping_sweep(world: &World, check: &dyn Fn()) {
    let lab = world.lab;
    let services = [("sweeper", "none"), ("pinger", "none"), ("pinged", "pinger")];
    let [sweeper, pinger, target] = services.map(|(name, callers)| {
        let options = format!("--network large --allow-from {callers} --constraint node.hostname==n2");
        lab.must(&format!(
            "service create -d --name {name} {options} mesh/whoami:1"
        ));
        lab.wait("the task to run", || lab.running(name).pop())
    });
    let [sweeping, mut pinging] = [&sweeper, &pinger].map(|task| {
        inside(lab, task, || {
            Socket::new(Domain::IPV4, Type::RAW, Some(socket2::Protocol::ICMPV4))
        })
        .unwrap()
    });
    pinging.set_read_timeout(Some(TIMEOUT)).unwrap();
    let ping = |socket: &Socket, to: Ipv4Addr| {
        socket
            .send_to(&[8, 0, 0xf7, 0xff, 0, 0, 0, 0], &SocketAddrV4::new(to, 0).into())
            .unwrap();
    };
    lab.wait("doctor to name the task", || {
        (2..1000).for_each(|host| ping(&sweeping, Ipv4Addr::from_bits(0x0a4e_0000 + host)));
        let mut reply = [0; 28];
        ping(&pinging, address(&target));
        pinging.read_exact(&mut reply).unwrap();
        assert_eq!(reply[20], 0, "the neighbour should get an echo reply");
        thread::sleep(Duration::from_secs(1));
        let findings = lab.ctl_on(2, &["doctor", "--local"]).stdout;
        findings
            .lines()
            .any(|it| it.contains("task sweeper") && it.contains("pings so many"))
            .then_some(())
    });
    check();
    lab.must("service rm sweeper pinger pinged");
}

fn large_reports(world: &World, check: &dyn Fn()) {
    let copy = VolumeCopy::new(CopyState::Current, None);
    let copies = (0..5000).map(|number| (format!("{number:0200}"), copy)).collect();
    let session = world.rogue.session(|it| {
        it.volumes = Some(VolumeReport {
            copies,
            ..VolumeReport::default()
        });
    });
    check();
    session.report(&vec![TaskId::from_bits(1); 20_000], TaskState::Running, "");
    let reason = world.rogue.run(session.ended).unwrap();
    assert!(reason.contains("maximum number of task statuses"), "{reason}");
    let amount = || mesh_model::spec::GenericAmount::Named([format!("{:060}", 1)].into());
    let generic = (0..2000)
        .map(|number| (format!("k{number:050}"), amount()))
        .collect();
    let reason = world
        .rogue
        .run(world.rogue.session(|it| it.generic = generic).ended)
        .unwrap();
    assert!(reason.contains("exceeds the limit of 131072 bytes"), "{reason}");
    let _session = world
        .rogue
        .session(|it| it.volumes = Some(VolumeReport::default()));
    world.lab.wait("the rogue to be ready", || {
        (world.lab.api(1, &format!("/nodes/n{NODE}"))["Status"]["State"] == "ready").then_some(())
    });
}

/// Fills the task history of a service, and the network `small` with its kept addresses.
fn crash_loop(world: &World, check: &dyn Fn()) {
    let (session, _) = world.assign(4, "--network small --restart-delay 1ms mesh/whoami:1");
    let mut failed = std::collections::BTreeSet::new();
    world.lab.wait_up_to(4 * TIMEOUT, "40 tasks to fail", || {
        let tasks = rogue_worker::tasks(world.lab, &["assigned"]);
        session.report(&tasks, TaskState::Failed, "");
        failed.extend(tasks);
        (failed.len() >= 40).then_some(())
    });
    check();
    assert!(rogue_worker::tasks(world.lab, &["failed"]).len() <= 4 * 5);
    world.end_tasks(&session);
}

fn flapping_statuses(world: &World, check: &dyn Fn()) {
    let (session, tasks) = world.assign(100, "mesh/whoami:1");
    let flap = |rounds| {
        for round in 0..rounds {
            session.report(&tasks, TaskState::Running, &format!("round {round}"));
            thread::sleep(Duration::from_millis(100));
        }
    };
    world.lab.wait_up_to(4 * TIMEOUT, "the rate limit", || {
        flap(20);
        world.findings().contains("changes the statuses").then_some(())
    });
    thread::scope(|scope| {
        scope.spawn(|| flap(50));
        check();
    });
    world.end_tasks(&session);
}

fn image_transfers(world: &World, check: &dyn Fn()) {
    let (session, tasks) = world.assign(1, "test/perl:1");
    let request = FetchImageRequest {
        task_id: tasks[0].to_string(),
        ..FetchImageRequest::default()
    };
    let fetch = |channel: &Channel| {
        let (mut client, request) = (ImagesClient::new(channel.clone()), request.clone());
        world
            .rogue
            .runtime
            .spawn(async move { client.fetch(request).await })
    };
    let channels = [(); 2].map(|()| world.rogue.connect());
    let _unread: Vec<_> = channels.iter().cycle().take(12).map(fetch).collect();
    check();
    world.end_tasks(&session);
}

/// Attaches containers to `network` until the manager refuses one with the error text `limit`.
fn containers(world: &World, network: &str, limit: &str, check: &dyn Fn()) {
    let (rogue, session) = (&world.rogue, world.rogue.session(|_| {}));
    let channels = [(); 6].map(|()| rogue.connect());
    let networks = vec![AttachedNetwork {
        network: network.to_owned(),
        aliases: Vec::new(),
    }];
    let plain = AttachRequest {
        networks,
        ..AttachRequest::default()
    };
    let attach = |count, request: &AttachRequest| {
        let calls: Vec<_> = channels
            .iter()
            .cycle()
            .take(count)
            .map(|it| rogue.attach(it, request.clone()))
            .collect();
        world
            .lab
            .wait_up_to(2 * TIMEOUT, "the containers to be attached", || {
                thread::sleep(Duration::from_millis(200));
                session.report(
                    &rogue_worker::tasks(world.lab, &["assigned"]),
                    TaskState::Running,
                    "",
                );
                calls
                    .iter()
                    .all(tokio::task::JoinHandle::is_finished)
                    .then_some(())
            });
        let errors = calls
            .into_iter()
            .filter_map(|call| rogue.run(call).unwrap().err());
        errors
            .map(|status| status.message().to_owned())
            .collect::<String>()
    };
    let port = |target| PublishedPort {
        published: None,
        target,
        protocol: Protocol::Tcp,
        mode: PublishMode::Host,
    };
    let ports = Some(seal(
        &(1..=257).filter_map(Port::new).map(port).collect::<Vec<_>>(),
    ));
    assert!(
        attach(
            1,
            &AttachRequest {
                ports,
                ..plain.clone()
            }
        )
        .contains("at most 256 ports")
    );
    assert!(
        attach(
            1,
            &AttachRequest {
                hostname: "a".repeat(300),
                ..plain.clone()
            }
        )
        .contains("255 bytes")
    );
    assert!((0..100).any(|_| attach(48, &plain).contains(limit)));
    check();
    world.end_tasks(&session);
    assert_eq!(attach(1, &plain), "");
    world.end_tasks(&session);
}

fn events(world: &World, check: &dyn Fn()) {
    world
        .lab
        .must("service create -d --name noisy --replicas 0 mesh/whoami:1");
    for number in 0..1100 {
        let mut service = world.lab.api(1, "/services/noisy");
        service["Spec"]["Labels"]["number"] = number.to_string().into();
        let path = format!("/services/noisy/update?version={}", service["Version"]["Index"]);
        call(
            &world.lab.socket(1),
            "POST",
            &path,
            Some(&service["Spec"]),
            TIMEOUT,
        );
    }
    check();
    let created = world
        .lab
        .must("events --since 1h --until 0s --filter type=service --filter event=create");
    assert!(created.contains("name=shop_db"), "{created}");
}

fn audit_records(world: &World, check: &dyn Fn()) {
    for _ in 0..5000 {
        let outcome = call(
            &world.lab.socket(1),
            "GET",
            "/containers/none/archive?path=/",
            None,
            TIMEOUT,
        );
        assert!(
            matches!(outcome, Outcome::Response { status: 404, .. }),
            "{outcome:?}"
        );
    }
    check();
    let trail = world.as_user(
        "bob",
        "events --since 1h --until 0s --filter type=audit --filter event=create",
    );
    assert!(
        trail.contains("name=shop_db") && trail.contains("audit lost trail"),
        "{trail}"
    );
}

type Connection = StreamOwned<ClientConnection, TcpStream>;

/// Sends `text` on a new connection of `user`.
fn send(world: &World, user: &str, text: &str) -> Connection {
    let read = |file: &str| fs::read_to_string(world.users.path().join(user).join(file)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate_from_pem(&read("ca.pem")).unwrap()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(read("key.pem").as_bytes()).unwrap();
    let chain = vec![certificate_from_pem(&read("cert.pem")).unwrap()];
    let config = ClientConfig::builder_with_provider(mesh_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key);
    let tls = ClientConnection::new(Arc::new(config.unwrap()), "n1".try_into().unwrap()).unwrap();
    let socket = world
        .lab
        .client(|| Socket::new(Domain::IPV4, Type::STREAM, None))
        .unwrap();
    // With a small window, unread responses stay in the manager's memory instead of the kernel's.
    socket.set_recv_buffer_size(4096).unwrap();
    socket.set_tcp_nodelay(true).unwrap();
    socket.connect(&on(1, 2376).into()).unwrap();
    let mut stream = StreamOwned::new(tls, TcpStream::from(socket));
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n")
}

/// Sends a request as eve, and returns the connection if the status is 200.
fn get(world: &World, path: &str) -> Option<Connection> {
    let (mut stream, mut status) = (send(world, "eve", &request(path)), [0; 12]);
    stream.read_exact(&mut status).unwrap();
    status.ends_with(b"200").then_some(stream)
}

/// Waits until the manager makes the request `text` of `user` wait, and returns that connection.
fn wait_for_delay(world: &World, user: &str, text: &str) -> Connection {
    world.lab.wait("a request to be delayed", || {
        let mut stream = send(world, user, text);
        stream
            .sock
            .set_read_timeout(Some(Duration::from_secs(2)))
            .unwrap();
        stream.read(&mut [0]).is_err().then_some(stream)
    })
}

fn wait_for_response(world: &World, mut delayed: Connection) {
    world
        .lab
        .wait("the delayed response", || delayed.read_exact(&mut [0]).ok());
}

fn connections(world: &World, check: &dyn Fn()) {
    let held = ["/events", "/_ping"].map(|path| iter::from_fn(|| get(world, path)).collect::<Vec<_>>());
    assert!(
        held[0].len() == 192 && held[1].len() >= 191,
        "{:?}",
        held.each_ref().map(Vec::len)
    );
    check();
    drop(held);
    world
        .lab
        .wait("eve to get a stream again", || get(world, "/events"));
}

fn large_bodies(world: &World, check: &dyn Fn()) {
    let body = " ".repeat(100_000);
    let whole = format!("POST /configs/create HTTP/1.1\r\nhost: x\r\ncontent-length: 100000\r\n\r\n{body}");
    let stalled = [(); 8].map(|()| send(world, "max", &whole[..90_000]));
    let mut delayed = wait_for_delay(world, "max", &whole);
    world.as_user("ann", "config create large - < <(head -c 100000 /dev/zero)");
    delayed
        .read(&mut [0])
        .expect_err("ann should be served while max waits");
    check();
    drop(stalled);
    wait_for_response(world, delayed);
}

fn unread_responses(world: &World, check: &dyn Fn()) {
    let unread = [(); 16].map(|()| send(world, "eve", &request("/tasks").repeat(200)));
    let delayed = wait_for_delay(world, "eve", &request("/services"));
    world.as_user("bob", "service ls");
    check();
    drop(unread);
    wait_for_response(world, delayed);
}

fn queries(world: &World, check: &dyn Fn()) {
    for path in ["/mesh/v1/usage", "/mesh/v1/map"] {
        // Connect first, so that the requests complete at the same time.
        let start = |user| send(world, user, request(path).trim_end());
        let (mut held, mut other) = ([(); 60].map(|()| start("max")), start("bob"));
        for stream in held.iter_mut().chain([&mut other]) {
            stream.write_all(b"\r\n\r\n").unwrap();
        }
        wait_for_response(world, other);
        let waiting = held.iter_mut().filter_map(|stream| {
            stream.sock.set_nonblocking(true).unwrap();
            stream.read(&mut [0]).err()
        });
        assert!(
            waiting.count() > 8,
            "bob should be served while max exceeds the limit of {path}"
        );
        check();
        drop(held);
        wait_for_response(world, send(world, "max", &request(path)));
    }
}

fn followed_logs(world: &World, check: &dyn Fn()) {
    world
        .lab
        .must("service create -q --name chatty --replicas 16 --constraint node.hostname==n3 mesh/whoami:1");
    let is_refused = || {
        world
            .try_as_user("eve", "service logs chatty")
            .stderr
            .contains("too many logs")
    };
    let follow = || {
        std::thread::sleep(Duration::from_millis(100));
        get(world, "/services/chatty/logs?follow=1&stdout=1&tail=0").unwrap()
    };
    let held: Vec<_> = iter::repeat_with(follow).take(170).collect();
    world
        .lab
        .wait("eve's logs to be refused", || is_refused().then_some(()));
    world.as_user("bob", "service logs chatty");
    check();
    drop(held);
    world
        .lab
        .wait("eve to get logs again", || (!is_refused()).then_some(()));
    world.lab.must("service rm chatty");
}

#[test]
#[ignore = "takes five minutes"]
fn owners_at_manager_limits_do_not_disturb_shop() {
    mesh_tests::raise_descriptor_limit().unwrap();
    let lab = Lab::with_env("managers", &["--nodes", "4"], &[("MESHD_TLS_ADDR", "0.0.0.0")]);
    lab.must(&format!("node update --availability drain n{NODE}"));
    let shop = Shop::deployed(lab, "");
    let lab = &shop.lab;
    import_program(lab, "perl", "/usr/bin/perl", HOG);
    let users = tempfile::tempdir().unwrap();
    let setup = "for name in ann max; do meshctl user add $name --role admin; done
        for name in bob eve; do meshctl user add $name --role viewer; done
        meshctl network create -d overlay --attachable --subnet 10.77.0.0/28 small
        meshctl network create -d overlay --attachable --subnet 10.78.0.0/16 large
        meshctl service create -q --name probe --replicas 0 --network small --constraint node.hostname==n2 mesh/whoami:1";
    lab.shell(&users, setup).ok();
    lab.wait("doctor to find no problem", || {
        (lab.ctl(&["doctor"]).code == 0).then_some(())
    });
    let world = World {
        lab,
        rogue: Rogue::take_over(lab),
        users,
    };
    lab.must(&format!("node update --availability active n{NODE}"));
    let loads = shop.under_load(|| {
        for (number, (flood, finding)) in FLOODS.into_iter().enumerate() {
            println!("flood {number}: {finding}");
            flood(&world, &|| {
                let mut finding = finding.replace("ROGUE", &format!("node {}", world.rogue.id));
                if finding.contains("TASK") {
                    finding = finding.replace("TASK", &lab.running("hog")[0].id);
                }
                lab.wait(&finding, || world.findings().contains(&finding).then_some(()));
                world.assert_others_work();
            });
        }
    });
    shop.assert_stored(&loads);
    let findings = world.findings();
    // The floods can starve the machine. The advice on that names the busiest task, which has exceeded no limit.
    let mut blame = findings.lines().filter(|it| !it.contains("is starved of CPU"));
    let innocent = ["user ann", "user bob", "shop_"];
    assert!(
        !blame.any(|line| innocent.iter().any(|name| line.contains(name))),
        "{findings}"
    );
}
