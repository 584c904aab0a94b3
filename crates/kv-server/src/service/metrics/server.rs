//! Builds the page that `netpipe kv serve` returns for `/metrics`, in Prometheus's text format.
//!
//! The metrics have etcd's names, so that dashboards and alerts made for etcd work unchanged.

use std::sync::atomic::{AtomicU64, Ordering};

use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};

use super::text::{write_histogram, write_scalar_metrics};
use crate::service::{CLUSTER_VERSION, ETCD_VERSION, EtcdServices};
use crate::stats;

#[derive(Default)]
pub struct HealthCheckCounters {
    healthy: AtomicU64,
    unhealthy: AtomicU64,
}

impl HealthCheckCounters {
    pub fn record_result(&self, healthy: bool) {
        let count = if healthy { &self.healthy } else { &self.unhealthy };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

impl EtcdServices {
    pub(in crate::service) fn format_metrics(&self) -> String {
        let mut text = MetricsTextBuilder::default();
        self.write_version_and_id_metrics(&mut text);
        self.write_raft_and_health_metrics(&mut text);
        self.write_store_metrics(&mut text);
        write_raft_and_client_counters(&mut text);
        write_disk_histograms(&mut text);
        write_peer_rtt_histograms(&mut text);
        self.call_counters.write_metrics(&mut text);
        super::process::write_metrics(&mut text);
        text.into_string()
    }

    /// Writes the versions and the member id. Prometheus values are numbers, so these strings go
    /// into labels.
    fn write_version_and_id_metrics(&self, text: &mut MetricsTextBuilder) {
        let major_minor = CLUSTER_VERSION.trim_end_matches(".0");
        text.write_labelled_gauge(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            &MetricLabels::from_pairs(&[("cluster_version", major_minor)]),
            1,
        );
        text.write_labelled_gauge(
            "etcd_server_version",
            "Which version is running. 1 for 'server_version' label with current version.",
            &MetricLabels::from_pairs(&[("server_version", ETCD_VERSION)]),
            1,
        );
        text.write_labelled_gauge(
            "etcd_server_id",
            "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
            &MetricLabels::from_pairs(&[("server_id", &format!("{:x}", self.node.id()))]),
            1,
        );
    }

    fn write_raft_and_health_metrics(&self, text: &mut MetricsTextBuilder) {
        let leader = self.node.leader();
        let is_leader = leader == Some(self.node.id());
        write_scalar_metrics! { text:
            Gauge "etcd_server_has_leader" = u8::from(leader.is_some()),
                "Whether or not a leader exists. 1 is existence, 0 is not.";
            Gauge "etcd_server_is_leader" = u8::from(is_leader),
                "Whether or not this member is a leader. 1 if is, 0 otherwise.";
            Gauge "etcd_server_is_learner" = u8::from(self.is_learner()),
                "Whether or not this member is a learner. 1 if is, 0 otherwise.";
        }

        let raft_status = self.node.raft_status();
        write_scalar_metrics! { text:
            Gauge "etcd_server_proposals_committed_total" = raft_status.committed,
                "The total number of consensus proposals committed.";
            Gauge "etcd_server_proposals_applied_total" = raft_status.applied,
                "The total number of consensus proposals applied.";
            Counter "etcd_server_health_success" = self.health_counters.healthy.load(Ordering::Relaxed),
                "The total number of successful health checks";
            Counter "etcd_server_health_failures" = self.health_counters.unhealthy.load(Ordering::Relaxed),
                "The total number of failed health checks";
        }
    }

    fn write_store_metrics(&self, text: &mut MetricsTextBuilder) {
        let machine = self.node.state_machine();
        let revisions =
            machine.with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())));
        let (revision, compacted) = revisions.unwrap_or_default();
        write_scalar_metrics! { text:
            Gauge "etcd_debugging_mvcc_current_revision" = revision,
                "The current revision of store.";
            Gauge "etcd_debugging_mvcc_compact_revision" = compacted,
                "The revision of the last compaction in store.";
        }

        let (streams, watchers) = self.watch_dispatcher.count_streams_and_watchers();
        write_scalar_metrics! { text:
            Gauge "etcd_debugging_mvcc_watch_stream_total" = streams,
                "Total number of watch streams.";
            Gauge "etcd_debugging_mvcc_watcher_total" = watchers,
                "Total number of watchers.";
            Gauge "etcd_debugging_mvcc_slow_watcher_total" = self.watch_dispatcher.count_unsynced_watchers(),
                "Total number of unsynced slow watchers.";
            Gauge "etcd_mvcc_db_total_size_in_bytes" = machine.db_size(),
                "Total size of the underlying database physically allocated in bytes.";
            Gauge "etcd_mvcc_db_total_size_in_use_in_bytes" = machine.db_size_in_use(),
                "Total size of the underlying database logically in use in bytes.";
            Gauge "etcd_server_quota_backend_bytes" = machine.quota(),
                "Current backend storage quota size in bytes.";
            Gauge "netpipe_member_quota_used_bytes" = machine.count_used_bytes(),
                "The bytes that count for the quota.";
            Gauge "etcd_debugging_lease_total" = machine.lease_ids().len(),
                "The number of leases.";
        }
    }
}

fn write_raft_and_client_counters(text: &mut MetricsTextBuilder) {
    write_scalar_metrics! { text:
        Counter "etcd_server_leader_changes_seen_total" = stats::LEADER_CHANGES.get(),
            "The number of leader changes seen.";
        Gauge "etcd_server_proposals_pending" = stats::PENDING_PROPOSALS.get(),
            "The current number of pending proposals to commit.";
        Counter "etcd_server_proposals_failed_total" = stats::FAILED_PROPOSALS.get(),
            "The total number of failed proposals seen.";
        Counter "etcd_network_client_grpc_received_bytes_total" = stats::CLIENT_BYTES_RECEIVED.get(),
            "The total number of bytes received from grpc clients.";
        Counter "etcd_network_client_grpc_sent_bytes_total" = stats::CLIENT_BYTES_SENT.get(),
            "The total number of bytes sent to grpc clients.";
        Counter "etcd_mvcc_put_total" = stats::PUT_COUNT.get(),
            "Total number of puts seen by this member.";
        Counter "etcd_mvcc_delete_total" = stats::DELETE_COUNT.get(),
            "Total number of deletes seen by this member.";
        Counter "etcd_mvcc_range_total" = stats::RANGE_COUNT.get(),
            "Total number of ranges seen by this member.";
        Counter "etcd_mvcc_txn_total" = stats::TXN_COUNT.get(),
            "Total number of txns seen by this member.";
    }
}

fn write_disk_histograms(text: &mut MetricsTextBuilder) {
    let mut write = |name: &str, help: &str, histogram: &stats::LatencyHistogram| {
        text.write_header(MetricKind::Histogram, name, help);
        write_histogram(text, name, &MetricLabels::default(), histogram);
    };
    write(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.",
        &stats::LOG_SYNC_LATENCY,
    );
    write(
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of commit called by backend.",
        &stats::DB_COMMIT_LATENCY,
    );
}

fn write_peer_rtt_histograms(text: &mut MetricsTextBuilder) {
    let name = "etcd_network_peer_round_trip_time_seconds";
    let mut has_header = false;
    stats::for_each_peer_rtt_histogram(|peer, histogram| {
        // Write the metric's header before the first peer's histogram, so that it is omitted if
        // there are no peers.
        if !has_header {
            has_header = true;
            text.write_header(
                MetricKind::Histogram,
                name,
                "Round-Trip-Time histogram between peers",
            );
        }
        let labels = MetricLabels::from_pairs(&[("To", &format!("{peer:x}"))]);
        write_histogram(text, name, &labels, histogram);
    });
}
