//! Tests of the DNS lookup endpoints.

use serde_json::json;

use super::fake_daemon::{Client, Membership};

#[tokio::test]
async fn lookup_endpoint_queries_local_dns_server_and_rejects_invalid_input() {
    let client = Client::new(Membership::Worker);
    let answer = client.get("/mesh/v1/dns?name=10.0.1.2").await;
    let reason = "2.1.0.10.in-addr.arpa. 12";
    assert_eq!(
        answer,
        json!({"Code": "NXDOMAIN", "Records": [], "Source": "table", "Reason": reason})
    );
    assert_eq!(
        client.get("/mesh/v1/dns?name=web&type=srv").await["Reason"],
        "web 33"
    );
    for (query, reason) in [
        ("name=a..b", "\"a..b\" is not a valid DNS name"),
        ("name=web&type=x", "\"x\" is not a DNS record type"),
    ] {
        let (status, message) = client.refusal("GET", &format!("/mesh/v1/dns?{query}"), "").await;
        assert!(status == 400 && message.contains(reason), "{status} {message}");
    }
    assert_eq!(
        client.refusal("GET", "/containers/nope/dns?name=web", "").await.0,
        404
    );
}
