//! `netpipe kv snapshot restore`: turns a backup into the data directory of a member.
//!
//! The restored member belongs to a new cluster, whose ids depend on options such as
//! `--initial-cluster`. The options are therefore run through the same configuration code as those
//! of `netpipe kv serve`, with etcd's defaults.

use std::path::PathBuf;

use clap::Args;

use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_kv_server::config::{FlagDefaultsProfile, MemberConfig, RawFlags};
use netpipe_kv_server::node::recover;

/// Restore a snapshot into the data directory of a member of a new cluster
///
/// The snapshot must come from `snapshot save`, of a netpipe or etcd server. Restore each member of
/// the new cluster from the same file, with the options that you will use to start that member. The
/// new cluster has new IDs, so the old members cannot join it by mistake.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv snapshot restore /var/backups/kv.db --name a \\
    --data-dir /var/lib/kv --initial-cluster a=http://localhost:2380
  netpipe kv serve --name a --data-dir /var/lib/kv")]
pub struct SnapshotRestoreArgs {
    /// The snapshot file
    file: PathBuf,
    /// The member's name
    #[arg(long, value_name = "NAME", default_value = "default")]
    name: String,
    /// The data directory to create; must not exist [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The members of the new cluster, each with its peer URL [default: only this one]
    #[arg(long, value_name = "NAME=URL,…")]
    initial_cluster: Option<String>,
    /// A token from which the new IDs are derived
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// The URLs at which other members reach this member
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    #[arg(visible_alias = "advertise-peer")]
    initial_advertise_peer_urls: String,
    /// Accept a file without a checksum, such as a copy of etcd's `member/snap/db`
    #[arg(long)]
    skip_hash_check: bool,
    /// The directory of the write-ahead log [default: in the data directory]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
}

impl SnapshotRestoreArgs {
    pub fn run(self, out: &ConsolePrinter) -> Result<()> {
        let mut flags = RawFlags::from([
            ("name", self.name),
            ("initial-cluster-token", self.initial_cluster_token),
            ("initial-advertise-peer-urls", self.initial_advertise_peer_urls),
        ]);
        for (name, value) in [
            ("initial-cluster", self.initial_cluster),
            ("data-dir", self.data_dir),
            ("wal-dir", self.wal_dir),
        ] {
            if let Some(value) = value {
                flags.insert(name, value);
            }
        }

        let config =
            MemberConfig::load_config_and_discover_members(&flags, &FlagDefaultsProfile::Etcd)?;
        let revision =
            recover::restore_member_from_snapshot(&self.file, self.skip_hash_check, &config)?;

        out.print_outcome(
            "restored",
            &format!(
                "restored {} up to revision {revision} as the data of {} in {}",
                self.file.display(),
                config.name,
                config.data_dir.display()
            ),
        );
        Ok(())
    }
}
