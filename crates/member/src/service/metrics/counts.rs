//! The counters of this module, and the values that the parts of a member report.

use std::sync::atomic::{AtomicU64, Ordering};

use netpipe_store::prometheus::{Kind, Labels, Text};

use super::text::{histogram, metrics};
use crate::figures;
use crate::service::{CLUSTER_VERSION, Services, VERSION};

/// Counters that nothing else keeps.
#[derive(Default)]
pub struct Counts {
    healthy: AtomicU64,
    unhealthy: AtomicU64,
}

impl Counts {
    pub fn healthy(&self, healthy: bool) {
        let count = if healthy {
            &self.healthy
        } else {
            &self.unhealthy
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Services {
    pub(in crate::service) fn metrics(&self) -> String {
        let mut text = Text::default();
        self.identity(&mut text);
        self.of_the_server(&mut text);
        self.of_the_state(&mut text);
        of_the_work(&mut text);
        of_times(&mut text);
        self.calls.write(&mut text);
        super::process::write(&mut text);
        text.finish()
    }

    /// Which server it is, in labels, as Prometheus has what is no number.
    fn identity(&self, text: &mut Text) {
        text.labelled_gauge(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            &Labels::of(&[("cluster_version", CLUSTER_VERSION.trim_end_matches(".0"))]),
            1,
        );
        text.labelled_gauge(
            "etcd_server_version",
            "Which version is running. 1 for 'server_version' label with current version.",
            &Labels::of(&[("server_version", VERSION)]),
            1,
        );
        text.labelled_gauge(
            "etcd_server_id",
            "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
            &Labels::of(&[("server_id", &format!("{:x}", self.node.id()))]),
            1,
        );
    }

    fn of_the_server(&self, text: &mut Text) {
        let leader = self.node.leader();
        let leads = leader == Some(self.node.id());
        metrics! { text:
            Gauge "etcd_server_has_leader" = u8::from(leader.is_some()),
                "Whether or not a leader exists. 1 is existence, 0 is not.";
            Gauge "etcd_server_is_leader" = u8::from(leads),
                "Whether or not this member is a leader. 1 if is, 0 otherwise.";
            Gauge "etcd_server_is_learner" = u8::from(self.is_learner()),
                "Whether or not this member is a learner. 1 if is, 0 otherwise.";
        }
        let raft_status = self.node.raft_status();
        metrics! { text:
            Gauge "etcd_server_proposals_committed_total" = raft_status.committed,
                "The total number of consensus proposals committed.";
            Gauge "etcd_server_proposals_applied_total" = raft_status.applied,
                "The total number of consensus proposals applied.";
            Counter "etcd_server_health_success" = self.counts.healthy.load(Ordering::Relaxed),
                "The total number of successful health checks";
            Counter "etcd_server_health_failures" = self.counts.unhealthy.load(Ordering::Relaxed),
                "The total number of failed health checks";
        }
    }

    fn of_the_state(&self, text: &mut Text) {
        let machine = self.node.machine();
        let revisions = machine.read(|reader| Ok((reader.revision(), reader.compacted())));
        let (revision, compacted) = revisions.unwrap_or_default();
        metrics! { text:
            Gauge "etcd_debugging_mvcc_current_revision" = revision,
                "The current revision of store.";
            Gauge "etcd_debugging_mvcc_compact_revision" = compacted,
                "The revision of the last compaction in store.";
        }
        let (streams, watchers) = self.hub.counts();
        metrics! { text:
            Gauge "etcd_debugging_mvcc_watch_stream_total" = streams,
                "Total number of watch streams.";
            Gauge "etcd_debugging_mvcc_watcher_total" = watchers,
                "Total number of watchers.";
            Gauge "etcd_debugging_mvcc_slow_watcher_total" = self.hub.slow(),
                "Total number of unsynced slow watchers.";
            Gauge "etcd_mvcc_db_total_size_in_bytes" = machine.size(),
                "Total size of the underlying database physically allocated in bytes.";
            Gauge "etcd_mvcc_db_total_size_in_use_in_bytes" = machine.size_in_use(),
                "Total size of the underlying database logically in use in bytes.";
            Gauge "etcd_server_quota_backend_bytes" = machine.quota(),
                "Current backend storage quota size in bytes.";
            Gauge "netpipe_member_quota_used_bytes" = machine.count_used_bytes(),
                "The bytes that count for the quota.";
            Gauge "etcd_debugging_lease_total" = machine.leases().len(),
                "The number of leases.";
        }
    }
}

fn of_the_work(text: &mut Text) {
    metrics! { text:
        Counter "etcd_server_leader_changes_seen_total" = figures::LEADERS.get(),
            "The number of leader changes seen.";
        Gauge "etcd_server_proposals_pending" = figures::PENDING.get(),
            "The current number of pending proposals to commit.";
        Counter "etcd_server_proposals_failed_total" = figures::FAILED.get(),
            "The total number of failed proposals seen.";
        Counter "etcd_network_client_grpc_received_bytes_total" = figures::RECEIVED.get(),
            "The total number of bytes received from grpc clients.";
        Counter "etcd_network_client_grpc_sent_bytes_total" = figures::SENT.get(),
            "The total number of bytes sent to grpc clients.";
        Counter "etcd_mvcc_put_total" = figures::PUTS.get(),
            "Total number of puts seen by this member.";
        Counter "etcd_mvcc_delete_total" = figures::DELETES.get(),
            "Total number of deletes seen by this member.";
        Counter "etcd_mvcc_range_total" = figures::RANGES.get(),
            "Total number of ranges seen by this member.";
        Counter "etcd_mvcc_txn_total" = figures::TXNS.get(),
            "Total number of txns seen by this member.";
    }
}

fn of_times(text: &mut Text) {
    for (name, help, times) in [
        (
            "etcd_disk_wal_fsync_duration_seconds",
            "The latency distributions of fsync called by WAL.",
            &figures::SYNCS,
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "The latency distributions of commit called by backend.",
            &figures::COMMITS,
        ),
    ] {
        text.metric(Kind::Histogram, name, help);
        histogram(text, name, &Labels::default(), times);
    }
    let name = "etcd_network_peer_round_trip_time_seconds";
    let mut is_first = true;
    figures::each_trip(|to, times| {
        if std::mem::take(&mut is_first) {
            text.metric(
                Kind::Histogram,
                name,
                "Round-Trip-Time histogram between peers",
            );
        }
        histogram(
            text,
            name,
            &Labels::of(&[("To", &format!("{to:x}"))]),
            times,
        );
    });
}
