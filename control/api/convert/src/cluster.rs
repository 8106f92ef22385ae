//! Converts the cluster and its settings between Docker's API types and the internal types.

use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use mesh_api::engine::swarm::{
    CaConfig, Dispatcher, EncryptionConfig, EncryptionStatus, InitRequest, JoinTokens, Orchestration, Raft,
    Swarm, SwarmSpec,
};
use mesh_api::engine::{Version, is_empty_value};
use mesh_api::label::{INGRESS_REPLY, REPLACE_AFTER};
use mesh_model::object::Cluster;
use mesh_model::spec::{ClusterSpec, IngressReply, RaftTicks};
use serde_json::Value;

use super::ConvertError;
use super::tls::TrustRoots;
use super::{duration_from_nanos, labels, nanos, network, time_text};

/// Allowed heartbeat periods. A shorter period would overload the agents. With a longer period, the leader would detect
/// failed nodes too late.
const HEARTBEAT_RANGE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_mins(5);

/// Returns the settings of a new cluster. Fails if a setting is invalid or unsupported.
pub fn init_spec(request: &InitRequest) -> Result<ClusterSpec, ConvertError> {
    let mut spec = ClusterSpec::default();
    change(&mut spec, &request.spec)?;
    spec.autolock |= request.auto_lock_managers;
    if !request.default_addr_pool.is_empty() {
        spec.default_address_pool = pool(&request.default_addr_pool)?;
    }
    if request.subnet_size != 0 {
        spec.subnet_prefix_len = prefix_len(request.subnet_size, &spec.default_address_pool)?;
    }
    if request.data_path_port != 0 {
        spec.data_path_port = data_path_port(request.data_path_port)?;
    }
    Ok(spec)
}

/// Fails if a `ForceNewCluster` request sets anything other than the node's addresses. The recovered cluster keeps its
/// existing settings, so new settings would have no effect. Values that clients send by default are accepted.
pub fn check_force_new_cluster(request: &InitRequest) -> Result<(), ConvertError> {
    const FIXED: &str = "the setting cannot be changed after the cluster was created";
    const UPDATE: &str = "use `swarm update` afterwards";
    let mut spec = SwarmSpec {
        name: String::new(),
        ..request.spec.clone()
    };
    let autolock =
        spec.encryption_config.auto_lock_managers.take() == Some(true) || request.auto_lock_managers;
    let default_size = u32::from(ClusterSpec::default().subnet_prefix_len);
    for (field, is_set, hint) in [
        ("AutoLockManagers", autolock, UPDATE),
        ("Spec", spec != SwarmSpec::default(), UPDATE),
        ("DefaultAddrPool", !request.default_addr_pool.is_empty(), FIXED),
        (
            "SubnetSize",
            ![0, default_size].contains(&request.subnet_size),
            FIXED,
        ),
        ("DataPathPort", request.data_path_port != 0, FIXED),
        (
            "Availability",
            !matches!(&*request.availability, "" | "active"),
            "use `node update` afterwards",
        ),
        (
            "Runtime",
            !request.runtime.is_empty(),
            "drain the node and restart meshd with --runtime",
        ),
    ] {
        if is_set {
            return Err(ConvertError::field(
                field,
                format!("cannot be combined with --force-new-cluster; {hint}"),
            ));
        }
    }
    Ok(())
}

fn pool(ranges: &[String]) -> Result<Vec<IpNet>, ConvertError> {
    let mut pool: Vec<IpNet> = Vec::new();
    for (at, text) in ranges.iter().enumerate() {
        let field = format!("DefaultAddrPool[{at}]");
        let net = network::subnet(&field, text)?.ok_or_else(|| {
            ConvertError::field(&field, "expected a subnet in CIDR notation, such as 10.0.0.0/8")
        })?;
        if let Some(other) = pool
            .iter()
            .find(|other| other.contains(&net) || net.contains(*other))
        {
            return Err(ConvertError::field(field, format!("{net} overlaps {other}")));
        }
        pool.push(net);
    }
    Ok(pool)
}

fn prefix_len(size: u32, pool: &[IpNet]) -> Result<u8, ConvertError> {
    let invalid = |reason: String| ConvertError::field("SubnetSize", reason);
    let len = u8::try_from(size).ok().filter(|len| (1..=29).contains(len));
    let len = len.ok_or_else(|| invalid(format!("{size} is not between 1 and 29")))?;
    match pool.iter().find(|net| net.prefix_len() > len) {
        Some(net) => Err(invalid(format!(
            "a /{len} subnet is larger than the address pool {net}"
        ))),
        None => Ok(len),
    }
}

fn data_path_port(port: u32) -> Result<u16, ConvertError> {
    // Accept the same port range as Docker Swarm. Lower ports are system ports, and higher ones are ephemeral.
    u16::try_from(port)
        .ok()
        .filter(|port| (1024..=49_151).contains(port))
        .ok_or_else(|| ConvertError::field("DataPathPort", format!("{port} is not between 1024 and 49151")))
}

/// Applies the settings from the API request `wire` to `spec`. Omitted settings keep their values, except for labels,
/// which are always replaced. The settings `ingress_reply` and `replace_after` are passed as labels, so omitting those
/// labels resets them to their defaults.
///
/// Fails if a setting is invalid or unsupported, in which case `spec` may be partly updated.
pub fn change(spec: &mut ClusterSpec, wire: &SwarmSpec) -> Result<(), ConvertError> {
    reject_unsupported(wire)?;
    spec.labels = labels("Labels", &wire.labels)?;
    spec.ingress_reply = spec.labels.parsed().ingress_reply;
    spec.replace_after = spec.labels.parsed().replace_after;
    spec.labels
        .edit(|labels| labels.retain(|key, _| key != INGRESS_REPLY && key != REPLACE_AFTER));
    if let Some(limit) = wire.orchestration.task_history_retention_limit {
        spec.task_history_limit = u64::try_from(limit).map_err(|_| {
            ConvertError::field(
                "Orchestration.TaskHistoryRetentionLimit",
                format!("{limit} is negative"),
            )
        })?;
    }
    if wire.dispatcher.heartbeat_period != 0 {
        spec.heartbeat = heartbeat(wire.dispatcher.heartbeat_period)?;
    }
    if wire.ca_config.node_cert_expiry != 0 {
        spec.certificate_life =
            duration_from_nanos("CAConfig.NodeCertExpiry", wire.ca_config.node_cert_expiry)?;
    }
    if wire.ca_config.force_rotate != 0 {
        spec.force_rotate = wire.ca_config.force_rotate;
    }
    if wire.raft.snapshot_interval != 0 {
        spec.snapshot_interval = wire.raft.snapshot_interval;
    }
    if wire.raft.log_entries_for_slow_followers != 0 {
        spec.entries_kept = wire.raft.log_entries_for_slow_followers;
    }
    if wire.raft.election_tick != 0 {
        spec.raft_ticks.election = ticks(
            "Raft.ElectionTick",
            wire.raft.election_tick,
            RaftTicks::ELECTION_RANGE,
        )?;
    }
    if wire.raft.heartbeat_tick != 0 {
        let range = spec.raft_ticks.heartbeat_range();
        spec.raft_ticks.heartbeat = ticks("Raft.HeartbeatTick", wire.raft.heartbeat_tick, range)?;
    }
    if let Some(autolock) = wire.encryption_config.auto_lock_managers {
        spec.autolock = autolock;
    }
    Ok(())
}

fn heartbeat(nanos: i64) -> Result<Duration, ConvertError> {
    const FIELD: &str = "Dispatcher.HeartbeatPeriod";
    let period = duration_from_nanos(FIELD, nanos)?;
    if HEARTBEAT_RANGE.contains(&period) {
        return Ok(period);
    }
    let reason = format!(
        "{period:?} is not between {:?} and {:?}",
        HEARTBEAT_RANGE.start(),
        HEARTBEAT_RANGE.end()
    );
    Err(ConvertError::field(FIELD, reason))
}

fn ticks(field: &str, value: i64, range: RangeInclusive<u32>) -> Result<u32, ConvertError> {
    u32::try_from(value)
        .ok()
        .filter(|ticks| range.contains(ticks))
        .ok_or_else(|| {
            ConvertError::field(
                field,
                format!("{value} is not between {} and {}", range.start(), range.end()),
            )
        })
}

fn reject_unsupported(wire: &SwarmSpec) -> Result<(), ConvertError> {
    let (raft, ca) = (&wire.raft, &wire.ca_config);
    let is_set = |value: &Option<Value>| value.as_ref().is_some_and(|value| !is_empty_value(value));
    for (field, is_unsupported, reason) in [
        (
            "Name",
            !matches!(wire.name.as_str(), "" | "default"),
            "the cluster name must be \"default\"",
        ),
        (
            "Raft.KeepOldSnapshots",
            raft.keep_old_snapshots.is_some_and(|keep| keep != 0),
            "only the latest snapshot is kept; set the field to 0 or omit it",
        ),
        (
            "CAConfig.ExternalCAs",
            is_set(&ca.external_cas),
            "node certificates are always signed by the managers; omit the field",
        ),
        (
            "CAConfig.SigningCACert",
            !ca.signing_ca_cert.is_empty() || !ca.signing_ca_key.is_empty(),
            "a custom root certificate or key cannot be set; omit both, and rotate the CA if you need a \
             new root certificate",
        ),
        (
            "TaskDefaults.LogDriver",
            is_set(&wire.task_defaults.log_driver),
            "set the log driver on each service instead",
        ),
    ] {
        if is_unsupported {
            return Err(ConvertError::unsupported(field, reason));
        }
    }
    Ok(())
}

/// Converts a cluster to its API representation.
pub fn show(cluster: &Cluster, tokens: Option<JoinTokens>) -> Swarm {
    let spec = &cluster.spec;
    let roots = TrustRoots::of(cluster);
    Swarm {
        id: cluster.id.to_string(),
        version: Version {
            index: cluster.meta.version,
        },
        created_at: time_text(cluster.meta.created_at),
        updated_at: time_text(cluster.meta.updated_at),
        spec: show_spec(spec),
        tls_info: roots.cluster_tls_info(),
        root_rotation_in_progress: roots.is_rotating(),
        default_addr_pool: spec
            .default_address_pool
            .iter()
            .map(ToString::to_string)
            .collect(),
        subnet_size: u32::from(spec.subnet_prefix_len),
        data_path_port: u32::from(spec.data_path_port),
        join_tokens: tokens,
        encryption: EncryptionStatus {
            stage: cluster.encryption.name().to_owned(),
            ..EncryptionStatus::default()
        },
    }
}

fn show_spec(spec: &ClusterSpec) -> SwarmSpec {
    let mut labels = spec.labels.to_map();
    if spec.ingress_reply == IngressReply::Direct {
        labels.insert(INGRESS_REPLY.to_owned(), "direct".to_owned());
    }
    if spec.replace_after != ClusterSpec::default().replace_after {
        labels.insert(
            REPLACE_AFTER.to_owned(),
            format!("{}ms", spec.replace_after.as_millis()),
        );
    }
    SwarmSpec {
        name: "default".to_owned(),
        labels,
        orchestration: Orchestration {
            task_history_retention_limit: Some(i64::try_from(spec.task_history_limit).unwrap_or(i64::MAX)),
        },
        raft: Raft {
            snapshot_interval: spec.snapshot_interval,
            keep_old_snapshots: Some(0),
            log_entries_for_slow_followers: spec.entries_kept,
            election_tick: spec.raft_ticks.election.into(),
            heartbeat_tick: spec.raft_ticks.heartbeat.into(),
        },
        dispatcher: Dispatcher {
            heartbeat_period: nanos(spec.heartbeat),
        },
        ca_config: CaConfig {
            node_cert_expiry: nanos(spec.certificate_life),
            force_rotate: spec.force_rotate,
            ..CaConfig::default()
        },
        encryption_config: EncryptionConfig {
            auto_lock_managers: Some(spec.autolock),
        },
        ..SwarmSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn init(text: &str) -> Result<ClusterSpec, ConvertError> {
        init_spec(&decode(text.as_bytes()).unwrap())
    }

    #[test]
    fn default_init_request_from_docker_cli_yields_default_spec() {
        let text = r#"{"ListenAddr":"0.0.0.0:2377","AdvertiseAddr":"192.0.2.11","DataPathAddr":"","DataPathPort":0,
            "ForceNewCluster":false,"Spec":{"Labels":null,"Orchestration":{},"Raft":{"ElectionTick":0,
            "HeartbeatTick":0},"Dispatcher":{},"CAConfig":{},"TaskDefaults":{},"EncryptionConfig":
            {"AutoLockManagers":false}},"AutoLockManagers":false,"Availability":"","DefaultAddrPool":[],
            "SubnetSize":24}"#;
        assert_eq!(init(text).unwrap(), ClusterSpec::default());
    }

    #[test]
    fn force_new_cluster_refuses_settings_that_it_would_ignore() {
        let check = |text: &str| check_force_new_cluster(&decode(text.as_bytes()).unwrap());
        check(
            r#"{"AdvertiseAddr":"eth0","SubnetSize":24,"Availability":"active","Spec":{"Labels":null,
            "Raft":{"ElectionTick":0},"EncryptionConfig":{"AutoLockManagers":false}}}"#,
        )
        .unwrap();
        for (field, value) in [
            ("AutoLockManagers", "true"),
            ("Spec", r#"{"Orchestration":{"TaskHistoryRetentionLimit":5}}"#),
            ("DefaultAddrPool", r#"["10.0.0.0/8"]"#),
            ("SubnetSize", "26"),
            ("DataPathPort", "4790"),
            ("Availability", r#""drain""#),
            ("Runtime", r#""docker""#),
        ] {
            let error = check(&format!(r#"{{"{field}":{value}}}"#))
                .unwrap_err()
                .to_string();
            assert!(error.contains(field), "{error}");
        }
    }

    #[test]
    fn settings_in_swarm_init_request_are_copied_to_cluster_spec() {
        let text = r#"{"AutoLockManagers":true,"Spec":{"Orchestration":{"TaskHistoryRetentionLimit":2},"Raft":
            {"SnapshotInterval":200,"KeepOldSnapshots":0,"LogEntriesForSlowFollowers":20,
            "ElectionTick":30,"HeartbeatTick":2},"Dispatcher":
            {"HeartbeatPeriod":5000000000},"CAConfig":{"NodeCertExpiry":3600000000000}}}"#;
        let wanted = ClusterSpec {
            autolock: true,
            task_history_limit: 2,
            snapshot_interval: 200,
            entries_kept: 20,
            raft_ticks: RaftTicks {
                election: 30,
                heartbeat: 2,
            },
            heartbeat: Duration::from_secs(5),
            certificate_life: Duration::from_hours(1),
            ..ClusterSpec::default()
        };
        assert_eq!(init(text).unwrap(), wanted);
        let autolock_in_spec = r#"{"Spec":{"EncryptionConfig":{"AutoLockManagers":true}}}"#;
        assert!(init(autolock_in_spec).unwrap().autolock);
    }

    #[test]
    fn task_replacement_delay_is_parsed_from_cluster_label() {
        let text = r#"{"Spec":{"Labels":{"mesh.replace-after":"30s"}}}"#;
        assert_eq!(init(text).unwrap().replace_after, Duration::from_secs(30));
        assert!(init(r#"{"Spec":{"Labels":{"mesh.replace-after":"soon"}}}"#).is_err());
        assert_eq!(init("{}").unwrap().replace_after, Duration::from_secs(10));
    }

    #[test]
    fn autolock_stays_enabled_if_swarm_update_omits_the_field() {
        let mut spec = ClusterSpec {
            autolock: true,
            ..ClusterSpec::default()
        };
        change(&mut spec, &SwarmSpec::default()).unwrap();
        assert!(spec.autolock);
    }

    #[test]
    fn cluster_spec_round_trips() {
        let spec = ClusterSpec {
            task_history_limit: 3,
            autolock: true,
            certificate_life: Duration::from_hours(3),
            snapshot_interval: 77,
            entries_kept: 7,
            raft_ticks: RaftTicks {
                election: 50,
                heartbeat: 5,
            },
            ingress_reply: IngressReply::Direct,
            ..ClusterSpec::default()
        };
        let mut restored = ClusterSpec::default();
        change(&mut restored, &show_spec(&spec)).unwrap();
        assert_eq!(restored, spec);
    }

    #[test]
    fn error_for_invalid_cluster_setting_includes_field_name() {
        for (text, field) in [
            (
                r#"{"Spec":{"Raft":{"KeepOldSnapshots":1}}}"#,
                "Raft.KeepOldSnapshots",
            ),
            (r#"{"Spec":{"Raft":{"ElectionTick":3}}}"#, "Raft.ElectionTick"),
            (r#"{"Spec":{"Raft":{"HeartbeatTick":2}}}"#, "Raft.HeartbeatTick"),
            (
                r#"{"Spec":{"CAConfig":{"NodeCertExpiry":-1}}}"#,
                "CAConfig.NodeCertExpiry",
            ),
            (
                r#"{"Spec":{"CAConfig":{"SigningCACert":"x"}}}"#,
                "CAConfig.SigningCACert",
            ),
            (
                r#"{"Spec":{"CAConfig":{"SigningCAKey":"x"}}}"#,
                "CAConfig.SigningCACert",
            ),
            (
                r#"{"Spec":{"CAConfig":{"ExternalCAs":[{"Protocol":"cfssl","URL":"https://x"}]}}}"#,
                "CAConfig.ExternalCAs",
            ),
            (r#"{"Spec":{"Name":"prod"}}"#, "Name"),
            (
                r#"{"DefaultAddrPool":["10.0.0.0/8","10.1.0.0/16"]}"#,
                "DefaultAddrPool[1]",
            ),
            (r#"{"DefaultAddrPool":["10.0.0.0/40"]}"#, "DefaultAddrPool[0]"),
            (r#"{"SubnetSize":30}"#, "SubnetSize"),
            (
                r#"{"DefaultAddrPool":["10.0.0.0/20"],"SubnetSize":16}"#,
                "SubnetSize",
            ),
            (r#"{"DataPathPort":80}"#, "DataPathPort"),
            (
                r#"{"Spec":{"Dispatcher":{"HeartbeatPeriod":1}}}"#,
                "Dispatcher.HeartbeatPeriod",
            ),
            (
                r#"{"Spec":{"Orchestration":{"TaskHistoryRetentionLimit":-1}}}"#,
                "Orchestration.TaskHistoryRetentionLimit",
            ),
        ] {
            let message = init(text).expect_err(text).to_string();
            let named = message.strip_prefix("invalid value for ").unwrap_or(&message);
            assert!(named.starts_with(field), "{message}");
        }
    }
}
