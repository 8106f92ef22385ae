//! Questions to the node's DNS server.

use serde_json::json;

use super::double::{Client, Standing};

#[tokio::test]
async fn a_name_is_looked_up_by_the_node_that_is_asked() {
    let client = Client::new(Standing::Worker);
    let answer = client.get("/mesh/v1/dns?name=10.0.1.2").await;
    let reason = "2.1.0.10.in-addr.arpa. 12";
    assert_eq!(answer, json!({"Code": "NXDOMAIN", "Records": [], "Source": "table", "Reason": reason}));
    assert_eq!(client.get("/mesh/v1/dns?name=web&type=srv").await["Reason"], "web 33");
    for (query, reason) in
        [("name=a..b", "\"a..b\" is no DNS name"), ("name=web&type=x", "\"x\" is no type of records")]
    {
        let (status, message) = client.refusal("GET", &format!("/mesh/v1/dns?{query}"), "").await;
        assert!(status == 400 && message.contains(reason), "{status} {message}");
    }
    assert_eq!(client.refusal("GET", "/containers/nope/dns?name=web", "").await.0, 404);
}
