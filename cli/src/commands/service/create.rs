//! The `meshctl service create` command.

use clap::Args;
use mesh_api::engine::service::{EndpointSpec, ServiceSpec};

use super::flags::container_lists::ContainerListFlags;
use super::flags::lists::{ListFlags, NetworkIds};
use super::flags::policy::PolicyFlags;
use super::flags::scale::Mode;
use super::flags::secret_config::SecretConfigFlags;
use super::flags::{SpecFlags, WaitFlags};
use super::wait::{ServiceChange, wait_for_service};
use crate::client::Client;
use crate::commands::image_command::ImageCommand;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service create`.
#[derive(Debug, Args)]
#[command(
    override_usage = "meshctl service create [OPTIONS] IMAGE [COMMAND] [ARG...]",
    after_help = "Examples:\n  meshctl service create --name web --replicas 3 -p 8080:80 mesh/whoami:1\n  meshctl service create --name api --network name=back,alias=db -e KEY=value mesh/whoami:1\n  meshctl service create --name cart --network back --protocol 9090/grpc cart:1\n  meshctl service create --name agent --mode global --constraint node.role==worker mesh/whoami:1\n  meshctl service create --name vpn --network host --device /dev/net/tun --cap-add NET_ADMIN vpn:1\n  meshctl service create --name report --schedule '0 3 * * *' --schedule-timezone Europe/Berlin report:1"
)]
pub struct CreateArgs {
    #[command(flatten)]
    image: ImageCommand,
    /// Service name [default: a random name]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Service mode [default: replicated, or replicated-job with --schedule]
    #[arg(long, value_name = "MODE")]
    mode: Option<Mode>,
    #[command(flatten)]
    lists: ListFlags,
    #[command(flatten)]
    container_lists: ContainerListFlags,
    #[command(flatten)]
    secrets_configs: SecretConfigFlags,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    spec: SpecFlags,
    #[command(flatten)]
    policy: PolicyFlags,
}

/// Creates the service and prints its ID. Unless `--detach` is set, then waits for the service to converge.
pub async fn run(args: &CreateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut spec = spec(args)?;
    args.secrets_configs.apply(&mut spec, client).await?;
    let created = client
        .create_service(&spec, &args.spec.image_options(&spec)?)
        .await?;
    let id = created.id;
    created
        .warnings
        .iter()
        .flatten()
        .for_each(|warning| output.note(warning));
    output.line(&id)?;
    let change = ServiceChange::new(&id, &spec.name);
    wait_for_service(&change, args.wait, client, output).await
}

fn spec(args: &CreateArgs) -> Result<ServiceSpec, CliError> {
    let (image, command) = args.image.split("service create")?;
    let default_mode = if args.spec.has_schedule() {
        Mode::ReplicatedJob
    } else {
        Mode::Replicated
    };
    let mut spec = ServiceSpec {
        name: args.name.clone(),
        mode: Some(args.mode.unwrap_or(default_mode).to_spec()),
        endpoint_spec: Some(EndpointSpec {
            mode: "vip".to_owned(),
            ports: Vec::new(),
        }),
        ..ServiceSpec::default()
    };
    // Docker's CLI always sends both, and templates for `service inspect` rely on them.
    let resources = spec.task_template.resources.get_or_insert_default();
    resources.limits.get_or_insert_default();
    resources.reservations.get_or_insert_default();
    let container = spec.task_template.container_spec.get_or_insert_default();
    image.clone_into(&mut container.image);
    container.args = command.to_vec();
    args.spec.apply(&mut spec)?;
    args.container_lists.apply(&mut spec);
    args.lists.apply(&mut spec, &NetworkIds::new())?;
    args.policy.apply(&mut spec)?;
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mesh_api::decode::decode;

    use super::*;
    use crate::tests::without_empty_fields;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn parse_spec(words: &str) -> Result<ServiceSpec, String> {
        let words = ["create"].into_iter().chain(words.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        spec(&line.args).map_err(|error| error.to_string())
    }

    /// Compares the spec with requests that were captured from Docker's CLI for the same flags.
    #[test]
    fn service_create_sends_same_request_as_docker_cli() {
        for (file, words) in [
            (
                "service-create-1",
                "--name web --replicas 3 -p 8080:80 mesh/whoami:1",
            ),
            (
                "service-create-2",
                "--name full --mode global -l a=b --container-label c=d -e X=1 -e Y=2 --constraint \
                 node.role==worker --constraint node.labels.zone!=a --placement-pref spread=node.labels.zone \
                 --limit-cpu 0.5 --limit-memory 64m --limit-pids 100 --reserve-cpu 0.25 --reserve-memory 32m \
                 --restart-condition on-failure --restart-delay 2s --restart-max-attempts 3 --restart-window 1m \
                 --update-parallelism 2 --update-delay 3s --update-order start-first --update-failure-action \
                 rollback --update-monitor 6s --update-max-failure-ratio 0.2 --rollback-parallelism 3 --network \
                 net1aaaaaaaaaaaaaaaaaaaaa --network name=net1aaaaaaaaaaaaaaaaaaaaa,alias=api --endpoint-mode dnsrr \
                 -p mode=host,target=80,published=8081,protocol=udp --hostname h --user 1:1 --workdir /w \
                 --stop-signal SIGINT --stop-grace-period 7s --read-only --entrypoint /bin/x mesh/whoami:1 a b",
            ),
            (
                "service-create-3",
                "--name bad --group 5 --init --tty --mount source=v,target=/v --health-cmd true --host x:1.2.3.4 --dns \
                 1.1.1.1 --sysctl net.a=1 --cap-add NET_ADMIN --ulimit nofile=5 --oom-score-adj 5 --generic-resource \
                 gpu=1 mesh/whoami:1",
            ),
        ] {
            let path = format!(
                "{}/../control/api/types/tests/captured/{file}.json",
                env!("CARGO_MANIFEST_DIR")
            );
            let mut sent: ServiceSpec = decode(&std::fs::read(&path).expect(&path)).unwrap();
            let mut ours = parse_spec(words).unwrap();
            if let (Some(ours), Some(sent)) = (&mut ours.rollback_config, &sent.rollback_config) {
                // In the rollback config, Docker's CLI sends default values that meshctl omits. Copy these values into
                // meshctl's request (`ours`), so that it equals Docker's request (`sent`).
                ours.failure_action.clone_from(&sent.failure_action);
                ours.order.clone_from(&sent.order);
                ours.monitor = sent.monitor;
            }
            // Docker's CLI omits the replica count when it is the default of 1. Fill it in for the comparison.
            if let Some(replicated) = sent.mode.as_mut().and_then(|mode| mode.replicated.as_mut()) {
                replicated.replicas.get_or_insert(1);
            }
            let value = |spec: &ServiceSpec| without_empty_fields(serde_json::to_value(spec).unwrap());
            assert_eq!(value(&ours), value(&sent), "{file}");
        }
    }

    #[test]
    fn create_rejects_invalid_flags() {
        for (words, reason) in [
            ("", "required"),
            ("--replicas x img", "invalid value 'x' for '--replicas"),
            ("--replicas -1 img", "invalid value '-1' for '--replicas"),
            (
                "--mode global --replicas 2 img",
                "replicas can only be used with replicated or replicated-job mode",
            ),
            (
                "--mode replicated-job --update-delay 1s img",
                "update and rollback configuration is not supported for jobs",
            ),
            ("--mode job img", "invalid value 'job' for '--mode"),
            (
                "--max-concurrent 2 img",
                "max-concurrent can only be used with replicated-job mode",
            ),
            ("--entrypoint 'a img", "a quote is not closed"),
            ("-p 70000:80 img", "invalid port"),
            ("--limit-memory lots img", "invalid size"),
            ("--restart-delay soon img", "invalid duration"),
            (
                "--placement-pref node.labels.a img",
                "invalid placement preference",
            ),
            ("--mount type=bind,source=/a img", "target is required"),
            ("--secret target=s img", "source is required"),
            (
                "--no-healthcheck --health-cmd true img",
                "--no-healthcheck conflicts",
            ),
            ("--log-opt max-size=1m img", "--log-driver"),
            ("--nonsense img", "unexpected argument '--nonsense'"),
            ("-e =x img", "invalid environment variable"),
            ("--label =x img", "invalid label"),
        ] {
            let message = parse_spec(words).expect_err(words);
            assert!(message.contains(reason), "{words}: {message}");
        }
    }

    #[test]
    fn short_flag_takes_attached_value() {
        assert_eq!(
            parse_spec("-p=80:80 -eA=b img").unwrap(),
            parse_spec("-p 80:80 -e A=b img").unwrap()
        );
    }

    #[test]
    fn arguments_after_image_go_to_container() {
        let spec = parse_spec("--name web mesh/whoami:1 --start-delay 5s -v").unwrap();
        assert_eq!(
            spec.task_template.container_spec.unwrap().args,
            ["--start-delay", "5s", "-v"]
        );
    }
}
