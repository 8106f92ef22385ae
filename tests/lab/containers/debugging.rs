//! Tests `port-forward`, `debug`, `stack logs`, `logs --previous` and the suggestions for names in a stack.

use std::io::{ErrorKind, Read};
use std::process::Command;

use crate::support::cli::Session;
use crate::support::harness::{Lab, bin, meshctl_stdin};
use crate::support::images::import_busybox;
use crate::support::terminal;

fn meshctl_on(lab: &Lab, node: u8, line: &str) -> Command {
    let mut command = Command::new(bin().join("meshctl"));
    command.arg("-H").arg(lab.socket(node)).args(line.split(' '));
    command
}

#[test]
fn port_forward_follows_replaced_task() {
    let lab = Lab::with_managers("forward", 3, 2);
    lab.must("service create -q --name web --constraint node.hostname==n3 mesh/whoami:1");
    let session = Session::start(&mut meshctl_on(&lab, 2, "port-forward web 0:7000"));
    // The reset can arrive before `connect` returns.
    let refused = session.connect().and_then(|mut stream| stream.read(&mut [0]));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionReset);
    session.assert_forwards(&lab);
    lab.must("service update -q --constraint-rm node.hostname==n3 --constraint-add node.hostname==n2 web");
    session.assert_forwards(&lab);
    let ends = session.both_ends(&lab);
    drop(session);
    for mut end in ends {
        let error = end
            .read(&mut [0])
            .expect_err("an interrupted transfer should not look complete");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn debug_container_sees_task_and_is_always_removed() {
    let lab = Lab::up("debug", 2);
    import_busybox(&lab, 1);
    lab.must(
        "service create -q --name web --user 65534 --read-only --constraint node.hostname==n2 mesh/whoami:1",
    );
    let task = lab.running("web").remove(0);
    let is_clean = || {
        let listed = lab.ctl_on(2, &["ps", "-a"]);
        (listed.stdout.contains("web.1") && !listed.stdout.contains("debug-")).then_some(())
    };
    let script = "sleep 999 & cat /proc/1/root/etc/group; wget -qO /dev/null http://127.0.0.1 && exit 7";
    let ran = meshctl_stdin(&lab.socket(1), &["debug", "web.1"], script);
    assert!(
        ran.code == 7 && ran.stdout.contains("nogroup") && is_clean().is_some(),
        "{ran:?}"
    );
    let typed = terminal::run_typed(
        meshctl_on(&lab, 1, "debug web.1 --image busybox"),
        "tty && exit 3\n",
    );
    assert_eq!(typed.code, Some(3), "{:?}", typed.lines);

    let start =
        || Session::start(meshctl_on(&lab, 1, "debug web.1 sh -c").arg("sleep 999 & echo ready; wait"));
    drop(start());
    lab.wait("the removal after the client was killed", is_clean);
    let mut session = start();
    lab.fault(&["kill", "n2"]);
    lab.fault(&["start", "n2"]);
    lab.wait("the removal after meshd was killed", is_clean);
    assert!(
        !lab.wait("meshctl to exit", || session.child.try_wait().unwrap())
            .success()
    );
    let list = || Some(lab.ctl(&["debug", &task.id, "busybox", "ps"])).filter(|ran| ran.code == 0);
    let processes = lab.wait("n2 to reconnect", list).stdout;
    assert!(
        processes.contains("whoami") && !processes.contains("sleep"),
        "{processes}"
    );

    let _session = start();
    lab.must("service update -q --cap-add SYS_PTRACE web");
    lab.wait("the removal after the task was replaced", is_clean);
    let refused = lab.ctl(&["debug", "web.1", "true"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("has CAP_SYS_PTRACE"),
        "{refused:?}"
    );
}

#[test]
#[ignore = "slow"]
fn stack_logs_previous_logs_and_name_suggestions() {
    let lab = Lab::up("stklogs", 1);
    import_busybox(&lab, 1);
    let stack = "version: '3'\nvolumes: {data: {}}\nservices:
      web: &web {image: busybox, init: true, command: [sh, -c, 'echo $$MESH_TASK_ID; exec sleep 999']}
      db: {<<: *web, volumes: ['data:/data']}";
    meshctl_stdin(
        &lab.socket(1),
        &["stack", "deploy", "--detach=false", "-c", "-", "shop"],
        stack,
    )
    .ok();
    assert!(
        lab.ctl(&["logs", "--previous", "shop_web"])
            .stderr
            .contains("no previous task")
    );
    let old = lab.running("shop_web").remove(0).id;
    lab.must("service update -q --force shop_web");
    let all = lab.wait("three lines", || {
        Some(lab.must("stack logs shop")).filter(|it| it.lines().count() == 3)
    });
    assert!(all.contains("shop_db.1.") && all.contains(&old), "{all}");
    let by_task = format!("logs {}", lab.running("shop_web")[0].id);
    for line in [
        "logs shop_web.1",
        "service logs shop_web",
        "stack logs shop",
        &by_task,
    ] {
        assert_eq!(
            lab.must(&format!("{line} --previous --raw")).trim(),
            old,
            "{line}"
        );
    }
    let lines = "logs web,logs -p web,service ps web,service scale web=2,service rm web,inspect web,exec web.1 ls,\
        debug web.1,port-forward web 80,cp web.1:/etc -,map web,explain web db:80,vip inspect web,\
        network inspect default,volume inspect data,volume backup data -";
    for line in lines.split(',') {
        let ran = lab.ctl(&line.split(' ').collect::<Vec<_>>());
        assert!(
            ran.code != 0 && ran.stderr.contains("Did you mean shop_"),
            "{line}: {ran:?}"
        );
    }
    let closed = std::io::pipe().unwrap().1;
    assert_eq!(
        meshctl_on(&lab, 1, "stack rm shop")
            .stdout(closed)
            .status()
            .unwrap()
            .code(),
        Some(141)
    );
}
