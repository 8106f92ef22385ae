//! The choice between a host and its wildcard, and the counts of `mesh.clients`.

use mesh_policy::{Label, RuleList, Verdict};
use mesh_route::{Options, Route, Validity};

use crate::support::*;

#[tokio::test]
async fn exact_host_wins_over_longer_wildcard_path() {
    let (mut world, own) = World::with_task(protected()).await;
    let other = Task::start("127.0.0.1:0").await;
    world.route("other", "*.example.test/login", other.address, Options::default());
    assert_eq!(statuses(&world.get("/login", "").await), [401]);
    assert_eq!(statuses(&world.get("/login", ANN).await), [200]);
    assert_eq!((own.take().len(), other.take().len()), (1, 0));

    world.edit("web", |web| {
        web.routing.routes[0].path = "/admin".parse().unwrap();
    });
    assert_eq!(
        (statuses(&world.get("/login", "").await), other.take().len()),
        (vec![200], 1)
    );
}

#[tokio::test]
async fn exact_host_cannot_respell_path_of_own_restricted_wildcard() {
    let (mut world, _task) = World::with_task(protected()).await;
    world.edit("web", |web| {
        let routes = &mut web.routing.routes;
        routes.push(Route {
            path: "/API".parse().unwrap(),
            options: Options::default(),
            ..routes[0].clone()
        });
        routes[0].host = "*.example.test".parse().unwrap();
        routes[0].path = "/api/admin".parse().unwrap();
    });
    for (path, status) in [("/api/admin", 401), ("/API/admin", 400), ("/API/x", 200)] {
        assert_eq!(statuses(&world.get(path, "").await), [status], "{path}");
    }
}

#[tokio::test]
async fn expired_certificate_loses_to_valid_one() {
    let (mut world, _task) = World::with_task(Options::default()).await;
    let public = Validity {
        not_after: u64::MAX,
        is_internal: false,
    };
    let (internal, expired) = (
        Validity {
            is_internal: true,
            ..public
        },
        Validity {
            not_after: 1,
            ..public
        },
    );
    for (own, wildcard, serves_wildcard) in [
        (public, public, false),
        (internal, public, true),
        (internal, expired, false),
        (expired, public, true),
        (expired, internal, true),
    ] {
        world.certify(HOST, own);
        world.certify("*.example.test", wildcard);
        // The client trusts only the wildcard's certificate.
        assert_eq!(
            world.tls(world.https, HOST).await.is_ok(),
            serves_wildcard,
            "{own:?} {wildcard:?}"
        );
    }
}

#[tokio::test]
async fn each_verdict_of_client_rules_is_counted() {
    let (mut world, _task) = World::with_task(Options::default()).await;
    let parse = |text| mesh_policy::parse(Label::Clients, text, "").unwrap();
    for (rules, audit, status, verdict) in [
        ("192.0.2.1", true, 200, Verdict::Audited),
        ("192.0.2.1", false, 403, Verdict::Denied),
        (
            "127.0.0.0/8, 127.0.0.1",
            true,
            200,
            Verdict::Allowed(parse("127.0.0.1").remove(0)),
        ),
    ] {
        let list = RuleList {
            label: Label::Clients,
            rules: parse(rules).into(),
            audit,
        };
        world.edit("web", |web| web.clients = Some(list));
        for _ in 0..2 {
            assert_eq!(statuses(&world.get("/", "").await), [status]);
        }
        let counts = world
            .gateway
            .policy_counts()
            .into_iter()
            .map(|it| (it.verdict, it.count));
        assert_eq!(counts.collect::<Vec<_>>(), [(verdict, 2)]);
    }
}
