//! WAL that cannot be read is an error, not the end of the WAL.

use super::site::Site;
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;

#[tokio::test]
async fn an_unreadable_segment_or_history_file_does_not_shorten_the_wal() {
    let site = Site::new();
    let mut server = site.primary(0).await;
    server
        .sql("CREATE TABLE t (id int); SELECT pg_switch_wal()")
        .await;
    server.sql("INSERT INTO t VALUES (1)").await;
    let last = server.probed().await.location.unwrap();
    server.kill();
    let wal = server.postgres.wal();
    let dir = server.data_dir().join("pg_wal");
    let end = wal.end(None).await.unwrap().unwrap();
    assert!(end.lsn >= last);

    let segment = dir.join(format!("{:08X}{:016X}", 1, last.0 >> 24));
    set_permissions(&segment, Permissions::from_mode(0o000)).unwrap();
    let why = wal.end(None).await.unwrap_err().to_string();
    assert!(why.contains("Permission denied"), "{why}");
    set_permissions(&segment, Permissions::from_mode(0o600)).unwrap();

    // Reading a directory fails for root, too.
    std::fs::hard_link(&segment, dir.join(format!("{:08X}{:016X}", 2, last.0 >> 24))).unwrap();
    std::fs::create_dir(dir.join("00000002.history")).unwrap();
    let why = wal.end(None).await.unwrap_err().to_string();
    assert!(why.contains("00000002.history"), "{why}");
}
