//! Tests holds and health checks with PostgreSQL and etcd.

use crate::support::harness::Lab;
use crate::support::images::IMAGE_SCRIPT_DIR;
use crate::support::tasks::lab_with_network;

/// Starts PostgreSQL as the service `db` on n2, with `options`.
fn postgres(name: &str, options: &str) -> Lab {
    let lab = lab_with_network(name);
    let script = format!(
        r"./images postgres
        meshctl service create -q --name db --network net --constraint node.hostname==n2 {options} \
            --mount source=data,target=/data postgres:15 sh -ec '
            chown postgres: /data; chmod 700 /data
            [ -s /data/PG_VERSION ] || {{ gosu postgres initdb -N -A trust; echo host all all all trust >>/data/pg_hba.conf; }}
            exec gosu postgres postgres -c listen_addresses=0.0.0.0 -c unix_socket_directories='"
    );
    lab.shell(IMAGE_SCRIPT_DIR, &script).ok();
    lab.wait("PostgreSQL", || {
        (lab.ctl(&["exec", "db.1", "pg_isready", "-h", "127.0.0.1"]).code == 0).then_some(())
    });
    lab
}

#[test]
#[ignore = "slow"]
fn psql_is_not_refused_while_postgres_is_updated() {
    let lab = postgres("hpsql", "");
    let client = r#"meshctl service create -q --name client --network net --constraint node.hostname==n1 postgres:15 \
        sh -c 'while :; do psql -h db -U postgres -Atc "SELECT pg_postmaster_start_time()" 2>&1; done'"#;
    lab.shell("/", client).ok();
    let log = || lab.must("service logs --raw client");
    let wait_for_servers = |count| {
        lab.wait("a response from the new server", || {
            let log = log();
            let mut starts: Vec<_> = log.lines().filter(|line| line.ends_with("+00")).collect();
            starts.dedup();
            (starts.len() == count).then_some(())
        });
    };
    wait_for_servers(1);
    let check = "--health-cmd 'pg_isready -h 127.0.0.1'";
    for (servers, options) in (2..).zip(["", "", check, "--container-label-add mesh.start-grace=10m"]) {
        lab.shell("/", &format!("meshctl service update -q --force {options} db"))
            .ok();
        wait_for_servers(servers);
    }
    // PostgreSQL accepts connections for a moment before it serves them.
    let log = log();
    let (starting, errors): (Vec<_>, Vec<_>) = log
        .lines()
        .filter(|line| !line.ends_with("+00"))
        .partition(|line| line.contains("is starting up"));
    println!(
        "{} connections, {} during the server's startup",
        log.lines().count(),
        starting.len()
    );
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
#[ignore = "slow"]
fn timed_out_shell_check_ends_no_postgres_session() {
    let check = "--health-cmd '[ ! -e /data/slow ] || sleep 60 | cat' --health-interval 1s --health-timeout 1s \
                 --health-retries 1000";
    let lab = postgres("hcheck", check);
    let session =
        r"meshctl exec db.1 psql -h 127.0.0.1 -U postgres -c '\! touch /data/slow' -c 'SELECT pg_sleep(8)'";
    lab.shell("/", session).ok();
    assert!(lab.must("service ps --no-trunc db").contains("exceeded timeout"));
}

/// Each member is a service, so the members reach each other through held VIPs. None is healthy without a quorum.
#[test]
#[ignore = "needs etcd"]
fn etcd_members_form_cluster_after_all_are_replaced() {
    let lab = lab_with_network("hetcd");
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        mkdir -p root/bin
        cp "${XDG_CACHE_HOME:-$HOME/.cache}"/mesh/tools/packages/etcd/usr/bin/etcd{,ctl} root/bin
        cp --parents -L $(ldd root/bin/etcd | grep -o '/[^ ]*') root
        tar -C root -c . | meshctl image import - etcd:3 -c 'CMD ["etcd"]'
        for check in NONE NONE 'CMD, etcdctl, endpoint, health'; do
            echo services: >compose.yaml
            for name in a b c; do echo "
              $name:
                image: etcd:3
                restart: always
                ports: ['2379']
                volumes: ['$name:/data']
                healthcheck: {test: [$check]}
                environment: {RELEASE: '$RANDOM$RANDOM'}
                command: etcd --name $name --data-dir /data/etcd
                  --listen-peer-urls http://0.0.0.0:2380 --listen-client-urls http://0.0.0.0:2379
                  --initial-advertise-peer-urls http://$name:2380 --advertise-client-urls http://$name:2379
                  --initial-cluster a=http://a:2380,b=http://b:2380,c=http://c:2380"
            done >>compose.yaml
            echo 'volumes: {a: {}, b: {}, c: {}}' >>compose.yaml
            meshctl stack deploy --detach=false -c compose.yaml kv
            meshctl exec kv_a.1 etcdctl --command-timeout 30s endpoint health --cluster
        done"#;
    lab.shell(dir.path(), script).ok();
}
