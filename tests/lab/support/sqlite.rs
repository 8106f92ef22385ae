//! Runs `sqlite3` as a service that keeps writing to its volume.

use std::fs;

use tempfile::TempDir;

use crate::support::harness::Lab;

/// A shell script that keeps moving amounts between the rows of a table. Their sum is always 0.
pub const SQLITE_LOAD: &str = "trap exit TERM; [ -e /data/db ] || sqlite3 /data/db 'begin; create table t (n, pad);
        insert into t select 0, randomblob(200) from generate_series(1, 20000); create index i on t (pad); commit'
    while :; do echo 'pragma synchronous=off; begin;
        update t set n = n + 1, pad = randomblob(200) where rowid % 100 = 1;
        update t set n = n - 1 where rowid % 100 = 2; commit;'; done | sqlite3 /data/db & touch /data/ready; wait";

/// Starts the service `db`, which runs `script` with the host's `sqlite3` and has the volume `data`.
pub fn start_sqlite(lab: &Lab, dir: &TempDir, script: &str) {
    let import = "programs='/bin/sh /bin/sleep /bin/touch /usr/bin/sqlite3'
        tar -chf root.tar --hard-dereference $programs $(ldd $programs | grep -o '\\s/[^ ]*' | sort -u)
        meshctl image import root.tar sqlite:3 -c 'ENV PATH=/bin:/usr/bin'";
    lab.shell(dir, import).ok();
    let create =
        "service create --name db --restart-condition none --mount source=data,target=/data sqlite:3 sh -c";
    lab.ctl(&create.split(' ').chain([script]).collect::<Vec<_>>())
        .ok();
    lab.wait("the database", || fs::metadata(in_volume(lab, "ready")?).ok());
}

pub fn in_volume(lab: &Lab, file: &str) -> Option<String> {
    Some(format!(
        "/proc/{}/root/data/{file}",
        lab.running("db").first()?.pid
    ))
}
