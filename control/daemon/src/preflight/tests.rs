use super::*;
use crate::addresses::DEFAULT_LISTEN;

const INIT: Needs = Needs {
    runtime: NodeRuntime::Native,
    listen: DEFAULT_LISTEN,
    is_manager: true,
    data_path_port: Some(4789),
};
const JOIN: Needs = Needs {
    is_manager: false,
    data_path_port: None,
    ..INIT
};
const DOCKER: Needs = Needs {
    runtime: NodeRuntime::Docker,
    ..INIT
};

/// Asserts that there is one finding for each entry of `expected`, with that severity and text.
#[track_caller]
fn assert_findings(facts: Facts, needs: Needs, expected: &[(bool, &str)]) {
    let found = findings(facts, &needs);
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (finding, (is_failure, text)) in found.iter().zip(expected) {
        assert!(
            finding.is_failure == *is_failure && finding.to_string().contains(text),
            "{finding:?}"
        );
    }
}

#[test]
fn suitable_machine_has_no_findings() {
    assert_findings(Facts::default(), INIT, &[]);
}

#[test]
fn all_failures_are_reported_with_remedies() {
    let facts = Facts {
        kernel: Kernel::Lacks { tcx: true, btf: true },
        is_realtime: true,
        cgroups: Cgroups::NoV2,
        missing_runtime: Some("runc".into()),
        ..Facts::default()
    };
    let remedies = [
        "with TCX",
        "CONFIG_DEBUG_INFO_BTF=y",
        "without PREEMPT_RT",
        "mount -t cgroup2",
        "`apt install runc`",
    ];
    assert_findings(facts, JOIN, &remedies.map(|remedy| (true, remedy)));
}

#[test]
fn optional_features_cause_only_warnings() {
    let facts = Facts {
        kernel: Kernel::RejectsXdp("rejected".to_owned()),
        cgroups: Cgroups::Without(vec!["memory"]),
        selinux_enforces: true,
        lacks_tun: true,
        ..Facts::default()
    };
    let texts = [
        "--xdp",
        "controller for memory",
        "SELinux is enforcing",
        "modprobe tun",
    ];
    assert_findings(facts, INIT, &texts.map(|text| (false, text)));
}

#[test]
fn docker_needs_engine_but_not_cgroup_v2() {
    let facts = Facts {
        cgroups: Cgroups::NoV2,
        missing_runtime: Some("/d.sock".into()),
        ..Facts::default()
    };
    assert_findings(
        facts,
        DOCKER,
        &[(true, "at /d.sock: start it, or use --runtime native")],
    );
}

#[test]
fn rejected_program_points_to_enforcing_selinux() {
    let rejected = || Facts {
        kernel: Kernel::Rejects("no permission".to_owned()),
        ..Facts::default()
    };
    assert_findings(rejected(), INIT, &[(true, "no permission: run meshd as root")]);
    let enforcing = Facts {
        selinux_enforces: true,
        ..rejected()
    };
    assert_findings(
        enforcing,
        INIT,
        &[(true, "ausearch -m avc -c meshd"), (false, "SELinux")],
    );
}

#[test]
fn taken_port_fails_only_if_node_surely_needs_it() {
    let process = |name: &str| PortHolder::Process {
        name: name.to_owned(),
        pid: 7,
    };
    let facts = || Facts {
        taken_ports: vec![
            (Port::Management(DEFAULT_LISTEN), process("nc")),
            (Port::Vxlan(4789), PortHolder::Kernel),
            (Port::Tunnel(7946), process("dockerd")),
        ],
        ..Facts::default()
    };
    let management = "0.0.0.0:2377 is in use by nc (process 7): stop that process";
    let swarm = "7946/udp is in use by dockerd (process 7): leave Docker's swarm";
    assert_findings(
        facts(),
        INIT,
        &[(true, management), (true, "--data-path-port"), (true, swarm)],
    );
    assert_findings(
        facts(),
        JOIN,
        &[(false, management), (false, "--data-path-port"), (true, swarm)],
    );
}
