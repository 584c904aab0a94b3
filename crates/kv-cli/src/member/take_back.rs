//! `netpipe kv take-back`: copies a stopped member's data back into the embedded store. It does not
//! edit the settings file, but warns if that still points to the cluster.

use std::path::PathBuf;

use clap::Args;

use netpipe_base::Result;
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_kv_server::node::embedded_migration;

/// Copy a stopped member's data back into this host's store, which needs no server
///
/// Stop the member first, and use this only if the cluster is no longer needed: later changes by
/// other members do not reach this host's store. The member's data directory is kept as DIR.old.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  systemctl disable --now netpipe-member
  netpipe kv take-back")]
pub struct TakeBackToLocalStoreArgs {
    /// The data directory of the member [default: STATE_DIR/cluster]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl TakeBackToLocalStoreArgs {
    pub(super) fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let settings_file = global.read_settings_file()?;
        let state_dir = &global.with_defaults_from(&settings_file.options).state_dir_or_default();
        let data_dir = self.data_dir.unwrap_or_else(|| state_dir.join("cluster"));

        netpipe_sys::watch::new_current_thread_runtime()?
            .block_on(embedded_migration::migrate_to_embedded_store(state_dir, &data_dir))?;

        let message = format!("the store of this host is in {} again", state_dir.display());
        out.print_outcome("taken_back", &message);
        let settings_refer_to_cluster = settings_file.member.is_some()
            || settings_file.options.remote.shared_store_config()?.is_some();
        if settings_refer_to_cluster {
            out.print_warning(&format!(
                "`{}` still refers to the cluster: delete `[member]` there, and run `netpipe \
                 setup --kv embedded`, which also disables the member's service",
                settings_file.path.display()
            ));
        }
        Ok(())
    }
}
