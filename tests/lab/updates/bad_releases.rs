//! Tests that an ordinary Compose file survives bad releases, and that declarative clients see no change.

use std::fs;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::harness::{Lab, count};
use crate::support::hold::{HOST, fetch};
use crate::support::images::{copy_program, import_busybox};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::paced;

/// The label only shortens the wait for the release that never listens.
#[test]
fn bad_releases_lose_no_request() {
    let lab = Lab::up("releases", 2);
    import_busybox(&lab, 1);
    let dir = tempfile::tempdir().unwrap();
    let deploy = |script: &str| {
        let labels = format!("{{mesh.http: '{HOST}:80', mesh.start-grace: 8s}}");
        let web = format!("{{image: busybox, init: true, command: [sh, -c, '{script}'], labels: {labels}}}");
        fs::write(
            dir.path().join("compose.yaml"),
            format!("name: site\nservices: {{web: {web}}}"),
        )
        .unwrap();
        lab.shell(&dir, "meshctl stack deploy")
    };
    let release = |number| {
        deploy(&format!(
            "echo {number} >index.html; sleep 1; exec busybox httpd -f"
        ))
        .ok()
    };
    let page = || lab.client(|| fetch(on(1, 80))).unwrap().trim().to_owned();
    release(1);
    lab.wait("the first start", || lab.client(|| fetch(on(1, 80))).ok());
    let last = 1 + count(1, 10);
    let stop = AtomicBool::new(false);
    let request = |_| -> Result<Duration, String> {
        let begun = Instant::now();
        fetch(on(1, 80))
            .map(|_| begun.elapsed())
            .map_err(|error| error.to_string())
    };
    let load = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let load = scope.spawn(|| lab.client(|| paced(20, &stop, request)));
        for number in 2..=last {
            assert!(release(number).ends_with(&format!(
                "Stack site runs revision {number}.\n  site_web: http://{HOST}\n"
            )));
            assert_eq!(page(), number.to_string());
        }
        let serving = task_ids(&lab, "site_web");
        for (script, cause) in [
            ("echo broken; exit 3", "output: broken"),
            ("sleep 999", "did not listen on port 80"),
        ] {
            let failed = deploy(script);
            assert!(failed.code == 1 && failed.stderr.contains(cause), "{failed:?}");
            assert!(
                failed
                    .stderr
                    .contains(&format!("site_web runs revision {last}\n")),
                "{failed:?}"
            );
            assert!(
                failed
                    .stderr
                    .contains(&format!("the stack is back at revision {last}.")),
                "{failed:?}"
            );
        }
        let mistyped =
            "sed -i 's/image: busybox/image: nosuch, pull_policy: never/' compose.yaml; meshctl stack deploy";
        assert!(lab.shell(&dir, mistyped).stderr.contains("which no node has"));
        assert_eq!(task_ids(&lab, "site_web"), serving);
        lab.shell(&dir, "meshctl stack rollback; meshctl stack rollback")
            .ok();
        assert_eq!(page(), (last - 1).to_string());
        drop(guard);
        load.join().unwrap()
    });
    println!("{load:?}");
    assert!(load.done > 100 && load.failed.is_empty(), "{load:?}");
}

/// The Compose file looks stateless, because only the image declares the volume.
#[test]
#[ignore = "slow"]
fn volume_of_image_keeps_its_data_and_prevents_automatic_rollback() {
    let lab = Lab::up("imagevol", 1);
    let dir = tempfile::tempdir().unwrap();
    copy_program("/usr/bin/busybox", &dir.path().join("root"));
    let script = r#"tar -C root -c . | meshctl image import - db:1 -c 'VOLUME /data' -c 'ENTRYPOINT ["/usr/bin/busybox"]'
        echo 'services: {db: {image: "${IMAGE:-db:1}", init: true, ports: ["8080:80"], working_dir: /data, command: [sh, -c, $RUN]}}' >compose.yaml
        for word in one two; do RUN="echo $word >>index.html; exec busybox httpd -f" meshctl stack deploy s; done"#;
    lab.shell(&dir, script).ok();
    assert_eq!(lab.client(|| fetch(on(1, 8080))).unwrap(), "one\ntwo\n");
    let failed = lab.shell(&dir, "RUN=false meshctl stack deploy s");
    assert!(
        failed.code == 1 && failed.stderr.contains("update paused"),
        "{failed:?}"
    );
    assert!(failed.stdout.contains("its only task stops first"), "{failed:?}");
    lab.must("stack rollback s");
    assert_eq!(lab.client(|| fetch(on(1, 8080))).unwrap(), "one\ntwo\ntwo\n");

    let assert_refused = |script: &str| {
        let (serving, refused) = (task_ids(&lab, "s_db"), lab.shell(&dir, script));
        assert!(
            refused.code == 1 && refused.stderr.contains("which no node has"),
            "{refused:?}"
        );
        assert_eq!(task_ids(&lab, "s_db"), serving);
    };
    let mistyped = "IMAGE=db:11 RUN=true meshctl stack deploy s";
    assert_refused(mistyped);
    lab.shell(
        &dir,
        &format!("{mistyped} --resolve-image never --detach; meshctl stack rollback s"),
    )
    .ok();
    assert_refused("meshctl stack rollback --to 5 s");
    lab.must("stack rollback --to 5 --no-resolve-image --detach s");
}

#[test]
#[ignore = "needs OpenTofu"]
fn opentofu_has_empty_plan_after_apply() {
    let lab = Lab::up("tofu", 1);
    import_busybox(&lab, 1);
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("main.tf"), include_str!("bad_releases/main.tf")).unwrap();
    let script = format!(
        r#"tools=${{XDG_CACHE_HOME:-$HOME/.cache}}/mesh/tools/tofu
        export PATH=$tools/bin:$PATH DOCKER_HOST=unix://{}
        plugin=plugins/registry.opentofu.org/kreuzwerker/docker/1.0.0/linux_$(dpkg --print-architecture)
        mkdir -p $plugin; cp "$(find $tools -type f -name 'terraform-provider-docker*' -perm -u+x | head -1)" $plugin
        tofu init -plugin-dir plugins
        for replicas in 1 2; do
            tofu apply -no-color -auto-approve -var replicas=$replicas
            tofu plan -no-color -detailed-exitcode -var replicas=$replicas
        done"#,
        lab.socket(1).display()
    );
    lab.shell(&dir, &script).ok();
    assert_eq!(
        lab.api(1, "/services/full")["Spec"]["Mode"]["Replicated"]["Replicas"],
        2
    );
}
