//! Tests for the output and requests of `meshctl network`.

use super::fake_daemon::FakeDaemon;

#[tokio::test]
async fn prune_prints_removed_networks() {
    let daemon = FakeDaemon::new(&[("POST /networks/prune", 200, r#"{"NetworksDeleted":["a","b"]}"#)]);
    assert_eq!(
        daemon.meshctl(&["network", "prune", "-f"]).await,
        "Deleted Networks:\na\nb\n\n"
    );
}

#[tokio::test]
async fn forced_removal_ignores_missing_network() {
    let daemon = FakeDaemon::new(&[("DELETE /networks/a", 404, r#"{"message":"network a not found"}"#)]);
    assert_eq!(daemon.meshctl(&["network", "rm", "-f", "a"]).await, "a\n");
    assert_ne!(daemon.meshctl(&["network", "rm", "a"]).await, "a\n");
}

#[tokio::test]
async fn connect_and_disconnect_send_their_flags() {
    let daemon = FakeDaemon::new(&[
        ("POST /networks/a/connect", 200, ""),
        ("POST /networks/a/disconnect", 200, ""),
    ]);
    assert_eq!(
        daemon
            .meshctl(&[
                "network", "connect", "--alias", "db", "--ip", "10.1.0.9", "a", "box"
            ])
            .await,
        ""
    );
    assert_eq!(
        daemon.meshctl(&["network", "disconnect", "-f", "a", "box"]).await,
        ""
    );
    let sent = daemon.changes();
    assert!(
        sent[0].contains(r#""Aliases":["db"]"#) && sent[0].contains(r#""IPv4Address":"10.1.0.9""#),
        "{sent:?}"
    );
    assert_eq!(
        sent[1],
        r#"POST /networks/a/disconnect {"Container":"box","Force":true}"#
    );
}
