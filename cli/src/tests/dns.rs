//! Tests for the output of `meshctl dns`.

use super::fake_daemon::FakeDaemon;

#[tokio::test]
async fn dns_query_shows_records_and_where_they_came_from() {
    let own = r#"{"Code":"NOERROR","Records":["web. 1 IN A 10.0.1.2"],"Source":"table","Reason":"service in network front"}"#;
    let other = r#"{"Code":"NXDOMAIN","Records":[],"Source":"upstream","Server":"192.0.2.53:53","Reason":"not a cluster name, so the query was forwarded"}"#;
    let daemon = FakeDaemon::new(&[
        ("GET /mesh/v1/dns", 200, own),
        ("GET /containers/app.1/dns", 200, other),
    ]);
    assert_eq!(
        daemon.meshctl(&["dns", "query", "web"]).await,
        "web. 1 IN A 10.0.1.2\nNOERROR from table: service in network front\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["dns", "query", "--from", "app.1", "nosuch"])
            .await,
        "NXDOMAIN from upstream 192.0.2.53:53: not a cluster name, so the query was forwarded\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["dns", "query", "--format", "{{.Source}}", "web"])
            .await,
        "table\n"
    );
}

#[tokio::test]
async fn dns_stats_output_includes_kernel_and_server_counters() {
    let counters = r#"{"DNS":{"cached":1,"queries":7},"Paths":{"dns-own-name":{"Packets":9,"Bytes":1},"egress":{"Packets":2}}}"#;
    let daemon = FakeDaemon::new(&[("GET /mesh/v1/counters", 200, counters)]);
    assert_eq!(
        daemon.meshctl(&["dns", "stats"]).await,
        "kernel: 9\ncached: 1\nqueries: 7\n"
    );
}

#[tokio::test]
async fn dns_watch_prints_queries_and_number_of_omitted_queries() {
    let questions = r#"{"Time":"2026-01-01T00:00:00Z","Task":"app.1.x","Name":"web.","Type":"A","Code":"NOERROR","Answers":["10.0.1.2"]}
{"Time":"2026-01-01T00:00:01Z","Name":"nosuch.","Type":"AAAA","Code":"REFUSED","Answers":[],"LeftOut":7}
"#;
    let daemon = FakeDaemon::new(&[("GET /mesh/v1/dns/questions", 200, questions)]);
    assert_eq!(
        daemon.meshctl(&["dns", "watch"]).await,
        "2026-01-01T00:00:00Z app.1.x web. A: NOERROR 10.0.1.2\n… 7 more\n2026-01-01T00:00:01Z node nosuch. AAAA: REFUSED\n"
    );
    assert_eq!(
        daemon.meshctl(&["dns", "watch", "--format", "{{.Code}}"]).await,
        "NOERROR\nREFUSED\n"
    );
}
