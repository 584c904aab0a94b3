//! A member trims its log before it fills the disk.

use crate::support::{Cluster, until};

/// The bytes of the files of a member's log.
fn size(cluster: &Cluster) -> u64 {
    let files = std::fs::read_dir(cluster.members[0].data.join("log")).unwrap();
    // A file may be deleted meanwhile.
    let sizes = files.map(|file| file.unwrap().metadata().map_or(0, |data| data.len()));
    sizes.sum()
}

#[tokio::test]
async fn log_of_few_large_entries_is_truncated_too() {
    const MIB: u64 = 1 << 20;
    let cluster = Cluster::start_new(1).await;
    let value = "x".repeat(MIB.try_into().unwrap());
    for _ in 0..90 {
        cluster.members[0].put("k", &value).await.unwrap();
    }
    until("the log stays long", async || (size(&cluster) <= 80 * MIB).then_some(())).await;
    assert_eq!(cluster.members[0].get("k").await.unwrap(), Some(value));
}
