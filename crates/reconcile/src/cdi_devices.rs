//! Checks and repairs the files through which container engines learn of netpipe's networks.
//!
//! One is the spec file for CDI, the Container Device Interface; the others are the files of
//! Podman's networks. All are generated from the networks' records, so they also go out of date if
//! another host that shares the store adds a network.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::object::{
    ObjectDiff, ReconciledObject, ReconciledObjects, WatchKey, box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::setup::cdi_devices;

/// The path of the spec file. This object also stands for the files of Podman's networks.
struct CdiSpecFile(PathBuf);

pub(super) fn list_spec_file_object(ctx: &Context) -> ReconciledObjects {
    box_as_reconciled_objects(
        cdi_devices::spec_path_under_saved_setup_root(ctx).map(|path| Ok(CdiSpecFile(path))),
    )
}

impl ReconciledObject for CdiSpecFile {
    fn label(&self) -> String {
        format!("devices {}", self.0.display())
    }

    fn json_id_fields(&self) -> Value {
        json!({ "devices": self.0 })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let mut lines = Vec::new();
        if cdi_devices::render_spec_if_outdated(checker.ctx, &self.0)?.is_some() {
            let line = if self.0.exists() {
                "the file does not have the devices of this host's networks"
            } else {
                "the file is missing"
            };
            lines.push(line.to_owned());
        }

        for path in cdi_devices::list_out_of_sync_podman_network_files(checker.ctx)? {
            lines.push(if path.exists() {
                format!("Podman's network `{}` is outdated", path.display())
            } else {
                format!("Podman's network `{}` is missing", path.display())
            });
        }
        Ok(ObjectDiff::from_lines(lines))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        cdi_devices::sync_cdi_and_podman_networks(ctx)
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.wait_for_deferred_updates()?;
        cdi_devices::lock_spec_file(ctx).map(drop)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let podman_files = cdi_devices::find_podman_network_dirs(ctx)
            .and_then(|podman| podman.desired_network_files(ctx).ok());
        let files = podman_files.unwrap_or_default().into_keys();
        files.chain([self.0.clone()]).map(WatchKey::File).collect()
    }

    fn name(&self) -> Option<String> {
        Some("devices".into())
    }
}
