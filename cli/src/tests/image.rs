//! Tests for the output and requests of `meshctl image`.

use super::fake_daemon::FakeDaemon;

const ID: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

#[tokio::test]
async fn image_table_matches_docker_columns() {
    let images = format!(
        r#"[{{"Id":"{ID}","RepoTags":["me/app:1","app:latest"],"Created":1,"Size":4261574}},
        {{"Id":"{}","RepoTags":[],"Created":1,"Size":0}}]"#,
        ID.replace('0', "9")
    );
    let daemon = FakeDaemon::new(&[("GET /images/json", 200, &images)]);
    let listed = daemon.meshctl(&["images"]).await;
    let rows: Vec<Vec<_>> = listed
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[0], ["REPOSITORY", "TAG", "IMAGE", "ID", "CREATED", "SIZE"]);
    assert_eq!(
        (&rows[1][..3], rows[1].last()),
        (&["me/app", "1", "0123456789ab"][..], Some(&"4.26MB"))
    );
    assert_eq!(rows[2][..2], ["app", "latest"]);
    assert_eq!(rows[3][..3], ["<none>", "<none>", "9123456789ab"]);
    assert_eq!(
        daemon.meshctl(&["image", "ls", "-q"]).await,
        "0123456789ab\n9123456789ab\n"
    );
}

#[tokio::test]
async fn image_load_import_and_save_transfer_archives_intact() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("in"), "an archive").unwrap();
    let daemon = FakeDaemon::new(&[
        ("POST /images/load", 200, r#"{"stream":"Loaded image: app:1\n"}"#),
        ("POST /images/create", 200, &format!(r#"{{"status":"{ID}"}}"#)),
        ("GET /images/get", 200, "another archive"),
    ]);
    assert_eq!(
        daemon.meshctl(&["image", "load", "-i", &path("in")]).await,
        "Loaded image: app:1\n"
    );
    let import = [
        "image",
        "import",
        &path("in"),
        "app:1",
        "-c",
        "USER www",
        "-c",
        "CMD [\"/a\"]",
    ];
    assert_eq!(daemon.meshctl(&import).await, format!("{ID}\n"));
    assert_eq!(
        daemon.changes(),
        [
            "POST /images/load?quiet=1 an archive",
            "POST /images/create?fromSrc=-&repo=app%3A1&message=&changes=USER%20www&changes=CMD%20%5B%22%2Fa%22%5D an archive",
        ]
    );
    assert_eq!(
        daemon
            .meshctl(&["image", "save", "-o", &path("out"), "app:1", "me/b"])
            .await,
        ""
    );
    assert_eq!(std::fs::read_to_string(path("out")).unwrap(), "another archive");
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "no temporary file may remain"
    );
    let unreadable = daemon.meshctl(&["image", "load", "-i", &path("")]).await;
    assert!(unreadable.starts_with("cannot read "), "{unreadable}");
}

#[tokio::test]
async fn image_uploads_report_every_message_of_docker_engine() {
    let archive = tempfile::NamedTempFile::new().unwrap();
    let path = archive.path().to_str().unwrap();
    let two_images = "{\"stream\":\"Loaded image: a:1\\n\"}\r\n{\"stream\":\"Loaded image: b:1\\n\"}\r\n";
    let daemon = FakeDaemon::new(&[("POST /images/load", 200, two_images)]);
    assert_eq!(
        daemon.meshctl(&["image", "load", "-i", path]).await,
        "Loaded image: a:1\nLoaded image: b:1\n"
    );

    let failure = r#"{"error":"no space left"}"#;
    let daemon = FakeDaemon::new(&[
        ("POST /images/load", 200, failure),
        ("POST /images/create", 200, failure),
    ]);
    for command in [["image", "load", "-i", path], ["image", "import", path, "a:1"]] {
        let output = daemon.meshctl(&command).await;
        assert!(
            output.contains("Error response from daemon: no space left"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn image_rm_and_prune_output_matches_docker() {
    let removed = format!(r#"[{{"Untagged":"app:1"}},{{"Deleted":"{ID}"}}]"#);
    let pruned = format!(r#"{{"ImagesDeleted":{removed},"SpaceReclaimed":1500}}"#);
    let daemon = FakeDaemon::new(&[
        ("DELETE /images/app%3A1", 200, &removed),
        ("DELETE /images/nope", 404, r#"{"message":"No such image: nope"}"#),
        ("POST /images/prune", 200, &pruned),
    ]);
    assert_eq!(
        daemon.meshctl(&["image", "rm", "nope", "app:1"]).await,
        format!("Error response from daemon: No such image: nope\nUntagged: app:1\nDeleted: {ID}\n")
    );
    assert_eq!(
        daemon.meshctl(&["image", "prune", "-f"]).await,
        format!("Deleted Images:\nuntagged: app:1\ndeleted: {ID}\n\nTotal reclaimed space: 1.5kB\n")
    );
    daemon.set("POST /images/prune", 200, &pruned.replace("1500", "0"));
    let output = daemon.meshctl(&["image", "prune", "-f"]).await;
    assert!(
        output.contains("reclaimed space: 0B\nNo space was reclaimed, because other images still use"),
        "{output}"
    );
}
