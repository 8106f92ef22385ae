//! Formats a service for `meshctl service inspect --pretty`, in Docker's layout.

use std::collections::BTreeMap;
use std::fmt::Write;

use jiff::Timestamp;
use mesh_api::engine::container_spec::{ContainerSpec, Healthcheck, LogDriver, Mount};
use mesh_api::engine::cron::ScheduleStatus;
use mesh_api::engine::service::{
    Endpoint, JobStatus, Placement, ResourceAmount, Service, ServiceMode, TaskSpec, UpdateConfig,
    UpdateStatus,
};
use mesh_api::label::{ContainerValues, Declared, HEALTH_HTTP, PROTOCOL, RETRY, TIMEOUT};

use super::flags::health;
use crate::output::text::{go_duration, human_size, since};

/// The default stop grace period, in nanoseconds. The output shows the period only if it differs from this value.
const DEFAULT_STOP_GRACE_PERIOD: i64 = 10_000_000_000;

/// Formats a service as human-readable text. `networks` maps network IDs to names.
pub fn pretty(service: &Service, networks: &BTreeMap<String, String>, now: Timestamp) -> String {
    let mut page = Page(String::new());
    let spec = &service.spec;
    page.line(&format!("\nID:\t\t{}", service.id));
    page.line(&format!("Name:\t\t{}", spec.name));
    page.pairs("Labels:", &spec.labels);
    page.mode(spec.mode.as_ref());
    match &service.schedule_status {
        Some(status) => page.schedule(status, now),
        None => page.job(service.job_status.as_ref(), now),
    }
    page.update(service.update_status.as_ref(), now);
    let task = &spec.task_template;
    page.placement(task.placement.as_ref());
    page.update_config("UpdateConfig:", "Update order:", spec.update_config.as_ref());
    page.update_config(
        "RollbackConfig:",
        "Rollback order:",
        spec.rollback_config.as_ref(),
    );
    page.container(task.container_spec.as_ref());
    if let Some(container) = &task.container_spec {
        page.privileges(container);
        page.mounts(&container.mounts);
        page.files(container);
    }
    page.log_driver(task.log_driver.as_ref());
    page.resources(task);
    page.endpoint(task, &service.endpoint, networks);
    page.section(
        "Routes:",
        service
            .spec
            .describe_routes()
            .iter()
            .map(|route| format!(" {route}")),
    );
    let options = [
        ("Protocol:", PROTOCOL),
        ("Retry:\t", RETRY),
        ("Timeout:", TIMEOUT),
    ]
    .into_iter();
    page.section(
        "Requests:",
        options.filter_map(|(name, key)| Some(format!(" {name}\t{}", spec.labels.get(key)?))),
    );
    page.0
}

/// The text of `inspect --pretty`, built line by line.
struct Page(String);

impl Page {
    fn line(&mut self, text: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "{text}");
    }

    /// Appends `heading` followed by `lines`. Appends nothing if there are no lines.
    fn section(&mut self, heading: &str, lines: impl Iterator<Item = String>) {
        let mut lines = lines.peekable();
        if lines.peek().is_some() {
            self.line(heading);
        }
        for line in lines {
            self.line(&line);
        }
    }

    fn pairs(&mut self, heading: &str, pairs: &BTreeMap<String, String>) {
        self.section(
            heading,
            pairs.iter().map(|(key, value)| format!(" {key}={value}")),
        );
    }

    fn mode(&mut self, mode: Option<&ServiceMode>) {
        let Some(mode) = mode else { return };
        if let Some(replicated) = mode.replicated {
            self.line("Service Mode:\tReplicated");
            self.line(&format!(" Replicas:\t{}", replicated.replicas.unwrap_or(1)));
        } else if let Some(job) = mode.replicated_job {
            self.line("Service Mode:\tReplicated Job");
            self.line(&format!(" Max Concurrent:\t{}", job.max_concurrent.unwrap_or(1)));
            self.line(&format!(
                " Total Completions:\t{}",
                job.total_completions.unwrap_or(1)
            ));
        } else if mode.global_job.is_some() {
            self.line("Service Mode:\tGlobal Job");
        } else {
            self.line("Service Mode:\tGlobal");
        }
    }

    fn schedule(&mut self, status: &ScheduleStatus, now: Timestamp) {
        self.line("ScheduleStatus:");
        self.line(&format!(
            " Next Run:\t{}",
            status.next_run.as_deref().unwrap_or("not scheduled")
        ));
        self.line(&format!(" Last Run:\t{}", status.describe_last(now.as_second())));
        if let Some(error) = status.error() {
            self.line(&format!(" Error:\t\t{error}"));
        }
        self.line(&format!(" Failed Runs:\t{}", status.failures));
        if status.skips > 0 {
            self.line(&format!(
                " Skipped Runs:\t{}, most recently because {}",
                status.skips, status.skip_reason
            ));
        }
    }

    fn job(&mut self, job: Option<&JobStatus>, now: Timestamp) {
        let Some(job) = job else { return };
        self.line("JobStatus:");
        self.line(&format!(" Iteration:\t{}", job.job_iteration.index));
        self.line(&format!(" Last Execution:\t{}", since(&job.last_execution, now)));
    }

    fn update(&mut self, update: Option<&UpdateStatus>, now: Timestamp) {
        let Some(update) = update.filter(|update| !update.state.is_empty()) else {
            return;
        };
        self.line("UpdateStatus:");
        self.line(&format!(" State:\t\t{}", update.state));
        if let Some(started) = &update.started_at {
            self.line(&format!(" Started:\t{}", since(started, now)));
        }
        // Show the completion time only for a completed update, not for a completed rollback.
        if let Some(completed) = update
            .completed_at
            .as_ref()
            .filter(|_| update.state == "completed")
        {
            self.line(&format!(" Completed:\t{}", since(completed, now)));
        }
        self.line(&format!(" Message:\t{}", update.message));
    }

    fn placement(&mut self, placement: Option<&Placement>) {
        self.line("Placement:");
        let Some(placement) = placement else { return };
        if !placement.constraints.is_empty() {
            self.line(&format!(" Constraints:\t[{}]", placement.constraints.join(" ")));
        }
        let labels: Vec<_> = placement
            .preferences
            .iter()
            .filter_map(|preference| preference.spread.as_ref())
            .map(|spread| format!("spread={}", spread.spread_descriptor))
            .collect();
        if !labels.is_empty() {
            self.line(&format!(" Preferences:   [{}]", labels.join(" ")));
        }
        if placement.max_replicas > 0 {
            self.line(&format!(" Max Replicas Per Node:   {}", placement.max_replicas));
        }
    }

    fn update_config(&mut self, heading: &str, order: &str, config: Option<&UpdateConfig>) {
        let Some(config) = config else { return };
        self.line(&format!("{heading}\n Parallelism:\t{}", config.parallelism));
        if config.delay > 0 {
            self.line(&format!(" Delay:\t\t{}", go_duration(config.delay)));
        }
        self.line(&format!(" On failure:\t{}", config.failure_action));
        if config.monitor > 0 {
            self.line(&format!(" Monitoring Period: {}", go_duration(config.monitor)));
        }
        self.line(&format!(" Max failure ratio: {}", config.max_failure_ratio));
        self.line(&format!(" {order:<18} {}", config.order));
    }

    fn container(&mut self, container: Option<&ContainerSpec>) {
        self.line("ContainerSpec:");
        let Some(container) = container else { return };
        self.line(&format!(" Image:\t\t{}", container.image));
        let command = container.command.join(" ");
        let args = container.args.join(" ");
        let env = container.env.join(" ");
        for (name, value) in [
            (" Command:\t", &command),
            (" Args:\t\t", &args),
            (" Env:\t\t", &env),
            (" Dir:\t\t", &container.dir),
            (" User:\t\t", &container.user),
            (" Hostname:\t", &container.hostname),
            (" StopSignal:\t", &container.stop_signal),
        ] {
            if !value.is_empty() {
                self.line(&format!("{name}{value}"));
            }
        }
        if let Some(init) = container.init {
            self.line(&format!(" Init:\t\t{init}"));
        }
        self.healthcheck(container);
        if let Some(grace) = container
            .stop_grace_period
            .filter(|grace| *grace != DEFAULT_STOP_GRACE_PERIOD)
        {
            self.line(&format!(" StopGracePeriod: {}", go_duration(grace)));
        }
        if container.read_only {
            self.line(" ReadOnly:\ttrue");
        }
    }

    fn healthcheck(&mut self, container: &ContainerSpec) {
        let check = container.healthcheck.clone().unwrap_or_default();
        let summary = health::summary(container);
        if summary.is_none() && check == Healthcheck::default() {
            return;
        }
        self.line(&format!(
            " Healthcheck:\t{}",
            summary.as_deref().unwrap_or("(from the image)")
        ));
        for (name, nanos) in [
            ("Interval", check.interval),
            ("Timeout", check.timeout),
            ("StartPeriod", check.start_period),
            ("StartInterval", check.start_interval),
        ] {
            if nanos > 0 {
                self.line(&format!("  {name} = {}", go_duration(nanos)));
            }
        }
        if check.retries > 0 {
            self.line(&format!("  Retries = {}", check.retries));
        }
    }

    /// Appends the container's capabilities, sysctls and ulimits. Also appends the "Options" section, which lists
    /// the container's `mesh.*` labels.
    fn privileges(&mut self, container: &ContainerSpec) {
        let capabilities = [
            ("Add", &container.capability_add),
            ("Drop", &container.capability_drop),
        ];
        let capabilities = capabilities.into_iter().filter(|(_, names)| !names.is_empty());
        let capabilities = capabilities.map(|(what, names)| format!(" {what}: {}", names.join(", ")));
        self.section("Capabilities:", capabilities);
        let keys = ContainerValues::LABELS.iter().map(|label| label.key);
        let options = keys.filter(|key| *key != HEALTH_HTTP).filter_map(|label| {
            let value = container.labels.get(label)?;
            Some(format!(
                " {label}={}",
                if value.starts_with('{') {
                    "(custom profile)"
                } else {
                    value
                }
            ))
        });
        self.section("Options:", options);
        self.section(
            "SysCtls:",
            container
                .sysctls
                .iter()
                .map(|(name, value)| format!(" {name}: {value}")),
        );
        let limits = container.ulimits.iter();
        self.section(
            "Ulimits:",
            limits.map(|it| format!(" {}: {}:{}", it.name, it.soft, it.hard)),
        );
    }

    fn mounts(&mut self, mounts: &[Mount]) {
        let mounts = mounts.iter().map(|mount| {
            let Mount {
                target,
                source,
                read_only,
                kind,
                ..
            } = mount;
            format!(" Target:\t{target}\n  Source:\t{source}\n  ReadOnly:\t{read_only}\n  Type:\t\t{kind}")
        });
        self.section("Mounts:", mounts);
    }

    fn log_driver(&mut self, driver: Option<&LogDriver>) {
        let Some(driver) = driver else { return };
        self.line("Log Driver:");
        if !driver.name.is_empty() {
            self.line(&format!(" Name:\t\t{}", driver.name));
        }
        let options = driver
            .options
            .iter()
            .map(|(name, value)| format!("  {name}:       {value}"));
        self.section(" LogOpts:", options);
    }

    fn files(&mut self, container: &ContainerSpec) {
        let configs = container
            .configs
            .iter()
            .flatten()
            .map(|it| (it.file.as_ref(), &it.config_name));
        let secrets = container
            .secrets
            .iter()
            .flatten()
            .map(|it| (it.file.as_ref(), &it.secret_name));
        for (heading, files) in [
            ("Configs:", configs.collect::<Vec<_>>()),
            ("Secrets:", secrets.collect()),
        ] {
            let files = files.into_iter().map(|(file, name)| {
                let target = file.map_or_default(|file| file.name.as_str());
                format!(" Target:\t{target}\n  Source:\t{name}")
            });
            self.section(heading, files);
        }
    }

    fn resources(&mut self, task: &TaskSpec) {
        self.line("Resources:");
        let Some(resources) = &task.resources else { return };
        self.amount(" Reservations:", resources.reservations.as_ref());
        self.amount(" Limits:", resources.limits.as_ref());
    }

    fn amount(&mut self, heading: &str, amount: Option<&ResourceAmount>) {
        let Some(amount) = amount.filter(|amount| **amount != ResourceAmount::default()) else {
            return;
        };
        self.line(heading);
        if amount.nano_cpus > 0 {
            let fraction = format!("{:09}", amount.nano_cpus % 1_000_000_000);
            let fraction = fraction.trim_end_matches('0');
            let point = if fraction.is_empty() { "" } else { "." };
            self.line(&format!(
                "  CPU:\t\t{}{point}{fraction}",
                amount.nano_cpus / 1_000_000_000
            ));
        }
        if amount.memory_bytes > 0 {
            self.line(&format!(
                "  Memory:\t{}",
                human_size(amount.memory_bytes.unsigned_abs())
            ));
        }
        if amount.pids > 0 {
            self.line(&format!("  PIDs:\t\t{}", amount.pids));
        }
    }

    fn endpoint(&mut self, task: &TaskSpec, endpoint: &Endpoint, networks: &BTreeMap<String, String>) {
        let name = |id: &String| networks.get(id).unwrap_or(id).clone();
        let joined: Vec<_> = task
            .networks
            .iter()
            .flatten()
            .map(|network| name(&network.target))
            .collect();
        if !joined.is_empty() {
            self.line(&format!("Networks: {}", joined.join(" ")));
        }
        self.line(&format!("Endpoint Mode:\t{}", endpoint.spec.mode));
        for vip in &endpoint.virtual_ips {
            self.line(&format!(" VIP: {} on {}", vip.addr, name(&vip.network_id)));
        }
        let ports = endpoint.ports.iter().map(|port| {
            format!(
                " PublishedPort = {}\n  Protocol = {}\n  TargetPort = {}\n  PublishMode = {}",
                port.published_port, port.protocol, port.target_port, port.publish_mode
            )
        });
        self.section("Ports:", ports);
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    #[test]
    fn output_of_service_inspect_pretty_has_same_layout_as_in_docker() {
        let service = r#"{"ID":"s1","Spec":{"Name":"web","Labels":{"a":"b"},"TaskTemplate":{"ContainerSpec":{"Image":
            "mesh/whoami:1","Args":["a"]},"Resources":{"Limits":{"NanoCPUs":500000000,"MemoryBytes":67108864}},
            "Placement":{"Constraints":["node.role==worker"]},"Networks":[{"Target":"n1"}]},"Mode":{"Replicated":
            {"Replicas":3}},"UpdateConfig":{"Parallelism":1,"FailureAction":"pause","Monitor":5000000000,
            "Order":"stop-first"}},"Endpoint":{"Spec":{"Mode":"vip"},"Ports":[{"Protocol":"tcp","TargetPort":80,
            "PublishedPort":8080,"PublishMode":"ingress"}],"VirtualIPs":[{"NetworkID":"n1","Addr":"10.0.1.2/24"}]},
            "UpdateStatus":{"State":"completed","StartedAt":"2026-01-01T00:00:00Z","CompletedAt":
            "2026-01-01T00:08:59Z","Message":"update completed"}}"#;
        let service: Service = decode(service.as_bytes()).unwrap();
        let names = BTreeMap::from([("n1".to_owned(), "back".to_owned())]);
        assert_eq!(
            pretty(&service, &names, "2026-01-01T00:10:00Z".parse().unwrap()),
            "\nID:\t\ts1\nName:\t\tweb\nLabels:\n a=b\nService Mode:\tReplicated\n Replicas:\t3\nUpdateStatus:\n \
             State:\t\tcompleted\n Started:\t10 minutes ago\n Completed:\tAbout a minute ago\n Message:\tupdate \
             completed\nPlacement:\n \
             Constraints:\t[node.role==worker]\nUpdateConfig:\n Parallelism:\t1\n On failure:\tpause\n Monitoring \
             Period: 5s\n Max failure ratio: 0\n Update order:      stop-first\nContainerSpec:\n \
             Image:\t\tmesh/whoami:1\n Args:\t\ta\nResources:\n Limits:\n  CPU:\t\t0.5\n  Memory:\t64MiB\nNetworks: \
             back\nEndpoint Mode:\tvip\n VIP: 10.0.1.2/24 on back\nPorts:\n PublishedPort = 8080\n  Protocol = tcp\n  \
             TargetPort = 80\n  PublishMode = ingress\n"
        );
    }

    #[test]
    fn container_spec_is_pretty_printed_in_same_layout_as_in_docker() {
        let service = r#"{"ID":"s1","Spec":{"Name":"db","TaskTemplate":{"ContainerSpec":{"Image":"postgres:17","Init":true,
            "Healthcheck":{"Test":["CMD","pg_isready"],"Interval":5000000000,"Retries":4},"CapabilityAdd":["CAP_NICE",
            "CAP_NET_ADMIN"],"CapabilityDrop":["CAP_KILL"],"Sysctls":{"net.core.somaxconn":"99"},"Ulimits":[{"Name":
            "nofile","Soft":5,"Hard":9}],"Mounts":[{"Type":"volume","Source":"data","Target":"/data"},{"Type":"tmpfs",
            "Target":"/tmp","ReadOnly":true}],"Configs":[{"File":{"Name":"/etc/a"},"ConfigName":"a"}],"Secrets":[{"File":
            {"Name":"key"},"SecretName":"key-1"}]},"LogDriver":{"Name":"json-file","Options":{"max-size":"1m"}}}}}"#;
        let service: Service = decode(service.as_bytes()).unwrap();
        let page = pretty(&service, &BTreeMap::new(), Timestamp::UNIX_EPOCH);
        let details = page.split_once("ContainerSpec:\n").unwrap().1;
        assert_eq!(
            details,
            " Image:\t\tpostgres:17\n Init:\t\ttrue\n Healthcheck:\tCMD pg_isready\n  Interval = 5s\n  Retries = 4\n\
             Capabilities:\n Add: CAP_NICE, CAP_NET_ADMIN\n Drop: CAP_KILL\nSysCtls:\n net.core.somaxconn: 99\n\
             Ulimits:\n nofile: 5:9\nMounts:\n Target:\t/data\n  Source:\tdata\n  ReadOnly:\tfalse\n  \
             Type:\t\tvolume\n Target:\t/tmp\n  Source:\t\n  ReadOnly:\ttrue\n  Type:\t\ttmpfs\nConfigs:\n \
             Target:\t/etc/a\n  Source:\ta\nSecrets:\n Target:\tkey\n  Source:\tkey-1\nLog Driver:\n \
             Name:\t\tjson-file\n LogOpts:\n  max-size:       1m\nResources:\nEndpoint Mode:\t\n"
        );
    }

    #[test]
    fn pretty_output_for_job_shows_iteration_and_last_execution() {
        let job = r#"{"ID":"s1","Spec":{"Name":"job","Mode":{"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":9}}},
            "JobStatus":{"JobIteration":{"Index":3},"LastExecution":"2026-01-01T00:00:00Z"}}"#;
        let job: Service = decode(job.as_bytes()).unwrap();
        let page = pretty(&job, &BTreeMap::new(), "2026-01-01T00:00:05Z".parse().unwrap());
        assert!(
            page.contains(
                "\nService Mode:\tReplicated Job\n Max Concurrent:\t2\n Total Completions:\t9\nJobStatus:\n \
                 Iteration:\t3\n Last Execution:\t5 seconds ago\nPlacement:\n"
            ),
            "{page}"
        );
    }
}
