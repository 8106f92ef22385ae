//! Tests that invalid requests are rejected with a one-line error that names the problem, and leave the store
//! unchanged.

use std::time::{Duration, Instant};

use crate::support::harness::{Lab, meshctl};

/// Time without a change after which the store counts as idle.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// A test case for an invalid command. It specifies the arguments, the node that receives the command, the expected
/// exit code, and substrings of the expected error message.
struct Case {
    args: &'static [&'static str],
    node: u8,
    code: i32,
    fragments: &'static [&'static str],
}

const fn case(args: &'static [&'static str], code: i32, fragments: &'static [&'static str]) -> Case {
    Case {
        args,
        node: 1,
        code,
        fragments,
    }
}

const CREATE: &str = "service";

const CASES: &[Case] = &[
    case(&[CREATE, "create", "--bogus", "mesh/whoami:1"], 64, &["--bogus"]),
    case(
        &[CREATE, "create", "--name", "bad name", "mesh/whoami:1"],
        1,
        &["name", "DNS name component"],
    ),
    case(
        &[CREATE, "create", "--name", "taken", "mesh/whoami:1"],
        1,
        &["taken", "already exists"],
    ),
    case(
        &[
            CREATE,
            "create",
            "--name",
            "p1",
            "-p",
            "99999:80",
            "mesh/whoami:1",
        ],
        64,
        &["99999"],
    ),
    case(
        &[CREATE, "create", "--name", "p2", "-p", "8081:80", "mesh/whoami:1"],
        1,
        &["8081", "in use", "taken"],
    ),
    case(
        &[CREATE, "create", "--name", "p3", "-p", "2377:80", "mesh/whoami:1"],
        1,
        &["2377"],
    ),
    case(
        &[
            CREATE,
            "create",
            "--name",
            "n1",
            "--network",
            "nowhere",
            "mesh/whoami:1",
        ],
        1,
        &["nowhere", "not found"],
    ),
    case(
        &[
            CREATE,
            "create",
            "--name",
            "r1",
            "--replicas",
            "-1",
            "mesh/whoami:1",
        ],
        64,
        &["replicas"],
    ),
    case(
        &[
            CREATE,
            "create",
            "--name",
            "c1",
            "--constraint",
            "node.color=red",
            "mesh/whoami:1",
        ],
        1,
        &["node.color"],
    ),
    case(&[CREATE, "scale", "nobody=3"], 1, &["nobody", "no such service"]),
    case(
        &[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "10.0.0.0/33",
            "x",
        ],
        1,
        &["Subnet", "10.0.0.0/33"],
    ),
    case(
        &[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "10.9.0.0/24",
            "small",
        ],
        1,
        &["small", "already exists"],
    ),
    case(
        &[
            CREATE,
            "create",
            "--name",
            "full",
            "--network",
            "small",
            "mesh/whoami:1",
        ],
        1,
        &["small", "available IP"],
    ),
    case(&["network", "rm", "small"], 1, &["small", "in use"]),
    Case {
        args: &[CREATE, "ls"],
        node: 2,
        code: 1,
        fragments: &["not a swarm manager"],
    },
    Case {
        args: &[CREATE, "create", "mesh/whoami:1"],
        node: 2,
        code: 1,
        fragments: &["not a swarm manager"],
    },
];

#[test]
#[ignore = "slow"]
fn invalid_requests_fail_without_changing_store() {
    let lab = Lab::up("refuse", 2);
    // Create a network that can hold only five services. A /29 has eight addresses. Three are the network, gateway and
    // broadcast addresses, which leaves five for service VIPs.
    lab.ctl(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--subnet",
        "10.9.0.0/29",
        "small",
    ])
    .ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "taken",
        "-p",
        "8081:80",
        "mesh/whoami:1",
    ])
    .ok();
    for name in ["v1", "v2", "v3", "v4", "v5"] {
        let create = [
            "service",
            "create",
            "-d",
            "--name",
            name,
            "--replicas",
            "0",
            "--network",
            "small",
        ];
        lab.ctl(&[&create[..], &["mesh/whoami:1"]].concat()).ok();
    }
    // The nodes report their status asynchronously, so wait until the store stops changing.
    let (mut last, mut since) = (digest(&lab), Instant::now());
    lab.wait("the store to stop changing", || {
        let now = digest(&lab);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        (since.elapsed() > IDLE_TIME).then_some(())
    });
    for case in CASES {
        let before = digest(&lab);
        let ran = lab.ctl_on(case.node, case.args);
        assert_eq!(ran.code, case.code, "{:?}: {ran:?}", case.args);
        for fragment in case.fragments {
            assert!(
                ran.stderr.contains(fragment),
                "the error of {:?} should contain {fragment:?}: {ran:?}",
                case.args
            );
        }
        assert_eq!(
            ran.stderr.trim_end().lines().count(),
            1,
            "the error of {:?} should be one line: {ran:?}",
            case.args
        );
        assert_eq!(digest(&lab), before, "{:?} changed the store", case.args);
    }
    let absent = meshctl(&["-H", "unix:///run/mesh-nowhere.sock", "service", "ls"]);
    assert_eq!(absent.code, 1);
    assert!(absent.stderr.contains("/run/mesh-nowhere.sock"), "{absent:?}");
}

fn digest(lab: &Lab) -> String {
    lab.api(1, "/mesh/v1/digest").to_string()
}
