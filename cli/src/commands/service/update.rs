//! The `meshctl service update` command.

use std::collections::BTreeSet;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::label::{CONFIRM_OPENING, LOOPBACK_PORTS};

use super::flags::container_lists::{ContainerListAddFlags, ContainerListRmFlags};
use super::flags::lists::{ListAddFlags, ListRmFlags, NetworkIds};
use super::flags::policy::PolicyUpdateFlags;
use super::flags::secret_config::SecretConfigUpdateFlags;
use super::flags::{SpecFlags, WaitFlags};
use super::rollback;
use super::wait::{ServiceChange, wait_for_service};
use crate::client::{Client, ImageOptions};
use crate::commands::force_counter::increment;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::shell_words::ShellWords;

/// Arguments of `meshctl service update`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service update --replicas 5 web\n  meshctl service update --image mesh/whoami:2 --update-order start-first web\n  meshctl service update --publish-add 8081:80 --label-add tier=front web\n  meshctl service update --publish-rm 80 web\n  meshctl service update --publish-add shop.example.com:80/https web\n  meshctl service update --allow-from-add app:5432 db\n  meshctl service update --label-rm mesh.allow --confirm-opening db\n  meshctl service update --label-add mesh.hold=2m db\n  meshctl service update --protocol 9090/grpc --retry /shop.Cart/Get --request-timeout 5s cart"
)]
pub struct UpdateArgs {
    /// Service name or ID
    service: String,
    /// Service image
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Service command arguments. The value is split using shell quoting rules
    #[arg(long, value_name = "ARGS", allow_hyphen_values = true)]
    args: Option<ShellWords>,
    /// Force update even if no changes require it. For a job, run it again
    #[arg(long)]
    force: bool,
    /// Roll back to the previous specification
    #[arg(long)]
    rollback: bool,
    /// Confirm that the update removes a restriction of access, such as a policy label or a password
    #[arg(long, conflicts_with = "rollback")]
    confirm_opening: bool,
    #[command(flatten)]
    lists_added: ListAddFlags,
    #[command(flatten)]
    lists_removed: ListRmFlags,
    #[command(flatten)]
    container_lists_added: ContainerListAddFlags,
    #[command(flatten)]
    container_lists_removed: ContainerListRmFlags,
    #[command(flatten)]
    secrets_configs: SecretConfigUpdateFlags,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    spec: SpecFlags,
    #[command(flatten)]
    policy: PolicyUpdateFlags,
}

/// Updates or rolls back the service, and waits for it to converge unless `--detach` is set.
pub async fn run(args: &UpdateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = &args.service;
    let service = client
        .service(name)
        .await
        .map_err(|error| error.or_no_such("service", name))?;
    let mut spec = service.spec.clone();
    apply(args, &mut spec, &network_ids(args, client).await?)?;
    args.secrets_configs.apply(&mut spec, client).await?;
    let image = ImageOptions {
        refresh: args.image.is_some(),
        ..args.spec.image_options(&spec)?
    };
    if args.rollback {
        return if spec == service.spec {
            rollback::roll_back(&service, name, args.wait, image.no_resolve, client, output).await
        } else {
            Err(CliError::Usage(
                "other flags may not be combined with --rollback".to_owned(),
            ))
        };
    }
    if args.confirm_opening {
        spec.labels
            .insert(CONFIRM_OPENING.to_owned(), service.version.index.to_string());
    }
    let updated = client
        .update_service(&service.id, service.version.index, &spec, &image)
        .await?;
    for warning in &updated {
        output.note(warning);
    }
    output.line(name)?;
    wait_for_service(&ServiceChange::of(&service, name), args.wait, client, output).await
}

/// Fetches the cluster's networks and returns a map from name to ID. If the command-line flags do not mention a
/// network, skips the request and returns an empty map.
async fn network_ids(args: &UpdateArgs, client: &Client) -> Result<NetworkIds, CliError> {
    if !args.lists_added.needs_network_ids() && !args.lists_removed.needs_network_ids() {
        return Ok(NetworkIds::new());
    }
    let networks = client.networks(&Filters::default()).await?;
    // Leave out the Docker Engine's node-local networks, such as `host`. Their IDs are valid only on this node, so they
    // must not replace network names in the service spec.
    Ok(networks
        .into_iter()
        .filter(|network| network.scope != "local")
        .map(|network| (network.name, network.id))
        .collect())
}

fn apply(args: &UpdateArgs, spec: &mut ServiceSpec, networks: &NetworkIds) -> Result<(), CliError> {
    let before = published(spec);
    if args.force {
        spec.task_template.force_update = increment("ForceUpdate", spec.task_template.force_update)?;
    }
    let container = spec.task_template.container_spec.get_or_insert_default();
    if let Some(image) = &args.image {
        container.image.clone_from(image);
    }
    if let Some(ShellWords(words)) = &args.args {
        container.args.clone_from(words);
    }
    args.spec.apply(spec)?;
    args.container_lists_removed.apply(spec);
    args.container_lists_added.apply(spec);
    args.lists_removed.apply(spec, networks)?;
    args.lists_added.apply(spec, networks)?;
    args.policy.apply(spec)?;
    // A port that is no longer published loses its entry, which the user may never have written.
    let removed = &before - &published(spec);
    if let Some(list) = spec.labels.remove(LOOPBACK_PORTS) {
        let is_kept = |entry: &&str| !removed.contains(entry.trim().trim_end_matches("/tcp"));
        let kept: Vec<_> = list.split(',').filter(is_kept).collect();
        spec.labels
            .extend((!kept.is_empty()).then(|| (LOOPBACK_PORTS.to_owned(), kept.join(","))));
    }
    Ok(())
}

/// Returns the published ports, each as `PORT` or `PORT/udp`.
fn published(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.endpoint_spec.iter().flat_map(|it| &it.ports);
    ports
        .map(|it| {
            format!(
                "{}{}",
                it.published_port,
                if it.protocol == "udp" { "/udp" } else { "" }
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mesh_api::decode::decode;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: UpdateArgs,
    }

    fn changed(words: &str) -> ServiceSpec {
        try_changed(words).unwrap()
    }

    fn try_changed(words: &str) -> Result<ServiceSpec, String> {
        let spec = r#"{"Name":"web","Labels":{"a":"1","b":"2"},"TaskTemplate":{"ContainerSpec":{"Image":"x:1","Env":["A=1",
            "B=2"]},"Placement":{"Constraints":["node.role==worker"],
            "Preferences":[{"Spread":{"SpreadDescriptor":"node.labels.a"}}]},"Networks":[{"Target":"n1id"}]},"Mode":{"Replicated":{"Replicas":1}},
            "EndpointSpec":{"Mode":"vip","Ports":[{"TargetPort":80,"PublishedPort":8080,"Protocol":"tcp",
            "PublishMode":"ingress"}]}}"#;
        let mut spec = decode(spec.as_bytes()).unwrap();
        let words = ["update"]
            .into_iter()
            .chain(words.split_whitespace())
            .chain(["web"]);
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        let networks =
            [("back", "n1id"), ("front", "n2id")].map(|(name, id)| (name.to_owned(), id.to_owned()));
        apply(&line.args, &mut spec, &networks.into()).map_err(|error| error.to_string())?;
        Ok(spec)
    }

    #[test]
    fn removed_port_leaves_list_of_loopback_ports() {
        let label = "--label-add mesh.loopback-ports=8080/tcp";
        assert_eq!(changed(label).labels[LOOPBACK_PORTS], "8080/tcp");
        assert!(
            !changed(&format!("{label} --publish-rm 80"))
                .labels
                .contains_key(LOOPBACK_PORTS)
        );
    }

    #[test]
    fn publish_flags_edit_route_labels() {
        let mut spec = changed(
            "--publish-add a.test:80/https --publish-add B.test/http/:81/https --publish-add a.test:80/http",
        );
        assert_eq!(
            spec.describe_routes(),
            ["a.test->80/http+https", "b.test/http->81/https"]
        );
        let mut update = |flag: &str| {
            let line = Line::try_parse_from(["update", flag, "web"]).unwrap();
            apply(&line.args, &mut spec, &NetworkIds::new())
                .ok()
                .map(|()| spec.describe_routes().join(" "))
        };
        for missed in ["b.test/https", "a.test:81/https", "81"] {
            assert_eq!(update(&format!("--publish-rm={missed}")), None);
        }
        update("--publish-rm=a.test:80/http").unwrap();
        update("--publish-rm=b.test/http/https").unwrap();
        assert_eq!(
            update("--publish-add=a.test:90/https").unwrap(),
            "a.test->90/https"
        );
        assert!(
            try_changed("--publish-add a.test:80")
                .unwrap_err()
                .contains("HOST[/PATH]:PORT/https")
        );
    }

    #[test]
    fn spec_is_unchanged_when_flags_are_omitted() {
        assert_eq!(changed(""), changed("--detach"));
        assert_eq!(changed("").task_template.force_update, 0);
    }

    #[test]
    fn each_flag_sets_its_field_in_the_service_spec() {
        let spec = changed(
            "--replicas 5 --label-rm a --label-add c=3 --env-rm A --env-add B=9 --publish-rm 80 --publish-add 81:81 \
             --constraint-rm node.role==worker --force --limit-memory 64m --image y",
        );
        assert_eq!(spec.mode.unwrap().replicated.unwrap().replicas, Some(5));
        assert_eq!(
            spec.labels.into_iter().collect::<Vec<_>>(),
            [("b".into(), "2".into()), ("c".into(), "3".into())]
        );
        let task = spec.task_template;
        let container = task.container_spec.unwrap();
        assert_eq!(
            (container.image.as_str(), container.env),
            ("y", vec!["B=9".to_owned()])
        );
        assert_eq!(task.force_update, 1);
        assert!(task.placement.unwrap().constraints.is_empty());
        assert_eq!(task.resources.unwrap().limits.unwrap().memory_bytes, 64 << 20);
        let ports: Vec<_> = spec
            .endpoint_spec
            .unwrap()
            .ports
            .iter()
            .map(|port| port.published_port)
            .collect();
        assert_eq!(ports, [81]);
    }

    #[test]
    fn add_and_rm_flags_modify_lists_in_service_spec() {
        let spec = changed(
            "--container-label-add x=1 --constraint-add node.hostname!=n3 --constraint-add node.role==worker \
             --placement-pref-rm spread=node.labels.a --placement-pref-add spread=node.labels.b --network-rm back \
             --network-add name=front,alias=web --publish-rm 80 --publish-add 53:53/udp",
        );
        let ports: Vec<_> = spec
            .endpoint_spec
            .unwrap()
            .ports
            .iter()
            .map(|port| port.target_port)
            .collect();
        assert_eq!(ports, [53]);
        let task = spec.task_template;
        assert_eq!(task.container_spec.unwrap().labels["x"], "1");
        let placement = task.placement.unwrap();
        assert_eq!(placement.constraints, ["node.role==worker", "node.hostname!=n3"]);
        let labels: Vec<_> = placement.preferences.iter().flat_map(|one| &one.spread).collect();
        assert_eq!(labels.len(), 1);
        assert_eq!(labels[0].spread_descriptor, "node.labels.b");
        let networks: Vec<_> = task.networks.unwrap().into_iter().map(|one| one.target).collect();
        assert_eq!(networks, ["front"]);
        assert_eq!(
            changed("--publish-rm 80/udp").endpoint_spec,
            changed("").endpoint_spec
        );
        assert_eq!(changed("--container-label-rm none --env-rm none"), changed(""));
    }

    #[test]
    fn update_rejects_invalid_flags() {
        for (words, reason) in [
            (
                "--network-add back",
                "service is already attached to network back",
            ),
            (
                "--max-concurrent 2",
                "max-concurrent can only be used with replicated-job mode",
            ),
            ("--publish-rm 0", "invalid port"),
            ("--env x=1", "unexpected argument '--env'"),
            ("-l x=1", "unexpected argument '-l'"),
            ("--env-add =x", "invalid environment variable"),
            (
                "--mount type=bind,source=/a,target=/b",
                "unexpected argument '--mount'",
            ),
            ("--isolation hyperv", "--isolation is not supported"),
        ] {
            let message = try_changed(words).expect_err(words);
            assert!(message.contains(reason), "{words}: {message}");
        }
    }

    #[test]
    fn container_settings_can_be_added_and_removed() {
        let container = |words: &str| changed(words).task_template.container_spec.unwrap();
        let words = "--mount-add source=a,target=/a --host-add db:192.0.2.1 --dns-add 192.0.2.2 --sysctl-add net.a=1 \
                     --ulimit-add nofile=5 --group-add web --cap-add net_admin --init --tty --oom-score-adj 7";
        let made = container(words);
        assert_eq!(
            (made.mounts[0].target.as_str(), made.hosts[0].as_str()),
            ("/a", "192.0.2.1 db")
        );
        assert_eq!(
            (made.capability_add[0].as_str(), made.init, made.tty),
            ("CAP_NET_ADMIN", Some(true), true)
        );
        let line = "--mount-rm /a --host-rm db:192.0.2.1 --dns-rm 192.0.2.2 --sysctl-rm net.a --ulimit-rm nofile \
                    --group-rm web --cap-drop CAP_NET_ADMIN --init=false --tty=false --oom-score-adj 0";
        let words = ["update"]
            .into_iter()
            .chain(line.split_whitespace())
            .chain(["web"]);
        let line = Line::try_parse_from(words).unwrap();
        let mut spec = changed("");
        spec.task_template.container_spec = Some(made);
        apply(&line.args, &mut spec, &NetworkIds::new()).unwrap();
        let left = spec.task_template.container_spec.unwrap();
        assert!(left.mounts.is_empty() && left.hosts.is_empty() && left.ulimits.is_empty());
        assert!(left.sysctls.is_empty() && left.groups.is_empty());
        assert!(left.dns_config.is_none_or(|dns| dns.nameservers.is_empty()));
        assert_eq!((left.init, left.oom_score_adj), (Some(false), 0));
        assert_eq!(
            (left.capability_add.len(), left.capability_drop.len(), left.tty),
            (0, 1, false)
        );
    }

    #[test]
    fn mount_add_replaces_mount_with_same_target() {
        let mut spec = changed("--mount-add source=old,target=/a");
        let line = Line::try_parse_from(["update", "--mount-add", "source=new,target=/a", "web"]).unwrap();
        apply(&line.args, &mut spec, &NetworkIds::new()).unwrap();
        assert_eq!(spec, changed("--mount-add source=new,target=/a"));
    }

    #[test]
    fn force_flag_fails_when_force_update_counter_would_overflow() {
        let line = Line::try_parse_from(["update", "--force", "web"]).unwrap();
        let mut spec = ServiceSpec::default();
        spec.task_template.force_update = u64::MAX - 1;
        apply(&line.args, &mut spec, &NetworkIds::new()).unwrap();
        let overflow = apply(&line.args, &mut spec, &NetworkIds::new()).unwrap_err();
        assert_eq!(
            overflow.to_string(),
            "cannot increment ForceUpdate: 18446744073709551615 is the largest possible value; set the \
             field to a lower value through the API"
        );
    }

    #[test]
    fn service_update_accepts_equals_sign_between_flag_and_value() {
        let container = |words: &str| changed(words).task_template.container_spec.unwrap();
        assert!(container("--read-only").read_only);
        assert!(!container("--read-only=false").read_only);
        assert_eq!(container("--args=--start-delay=5s").args, ["--start-delay=5s"]);
    }

    #[test]
    fn privilege_and_device_flags_are_stored_as_container_labels() {
        let mut spec = changed(
            "--privileged --shm-size 1m --device-add /dev/a --device-add /dev/b:/dev/c --device-add /dev/a:r \
             --security-opt-add no-new-privileges --security-opt-add seccomp=unconfined",
        );
        let labels = |spec: &ServiceSpec| {
            serde_json::json!(spec.task_template.container_spec.as_ref().unwrap().labels)
        };
        let expected = serde_json::json!({
            "mesh.devices": "/dev/b:/dev/c,/dev/a:r",
            "mesh.privileged": "on",
            "mesh.security-opt.no-new-privileges": "on",
            "mesh.security-opt.seccomp": "unconfined",
            "mesh.shm-size": "1048576",
        });
        assert_eq!(labels(&spec), expected);
        let line = "update --privileged=false --shm-size 0 --device-rm /dev/a --device-rm /dev/c \
                    --security-opt-rm no-new-privileges --security-opt-rm seccomp web";
        apply(
            &Line::try_parse_from(line.split_whitespace()).unwrap().args,
            &mut spec,
            &NetworkIds::new(),
        )
        .unwrap();
        assert_eq!(labels(&spec), serde_json::json!({}));
    }
}
