//! Converts the records of earlier releases.
//!
//! `steps` rewrite the store, once for each host and store. The *marker*, a symbolic link in the
//! state directory, has the number of finished steps and the store's name. `in_place` reads the old
//! forms that no step can remove for good. What needs the kernel or an engine is in the modules
//! `migrate` of the crates `host` and `attach`.

mod carrier;
mod in_place;
mod steps;

use std::fs;
use std::path::Path;

use crate::host_records::KeyValueMap;
use netpipe_base::{Result, file};
use netpipe_store::Kv;
use steps::STEPS;

pub use carrier::{BridgeReport, BridgeReports};
pub(crate) use in_place::{infer_compose_project_and_service, network_sharing_serde};

/// Up to 0.6.0, this link had the store's name alone, which counts as no finished step.
const MARKER_FILE: &str = "owners";

/// Runs the steps that this host has not yet finished in the store called `store_name`. Without
/// any, this costs one system call.
pub fn run_pending_steps(kv: &dyn Kv, state_dir: &Path, store_name: &str) -> Result<()> {
    let marker_path = state_dir.join(MARKER_FILE);
    let finished = count_finished_steps(&marker_path, store_name).unwrap_or(0);
    if finished >= STEPS.len() {
        return Ok(());
    }

    for step in &STEPS[finished..] {
        step.run_in_store(kv)?;
    }
    // Without the marker, the next command merely repeats the steps.
    let _ = file::replace_symlink(&marker_path, format!("{} {store_name}", STEPS.len()));
    Ok(())
}

fn count_finished_steps(marker_path: &Path, store_name: &str) -> Option<usize> {
    let marker = fs::read_link(marker_path).ok()?;
    let (count, marked_store) = marker.to_str()?.split_once(' ')?;
    count.parse().ok().filter(|_| marked_store == store_name)
}

/// Makes all steps pending again, for a store that may have got old records.
pub fn mark_all_migration_steps_pending(state_dir: &Path) {
    // A read-only state directory must not stop the recovery of a store.
    let _ = fs::remove_file(state_dir.join(MARKER_FILE));
}

/// Runs all steps on records that are about to be written back to a store.
pub fn migrate_records_in_memory(records: &mut KeyValueMap) -> Result<()> {
    STEPS.iter().try_for_each(|step| step.apply_step_to_in_memory_records(records))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_store::LocalKv;

    const BRIDGE_KEY: &[u8] = b"/netpipe/v1/bridges/h2/br0";
    const BRIDGE: &[u8] = br#"{"version":1,"host":"h2","name":"br0","made":{"boot_id":"b",
        "host_cookie":1,"addresses":["10.0.0.1/24"],"stp":false,"ports":[]}}"#;
    const ENTRY_KEY: &[u8] = b"/netpipe/v1/addresses/br0@/10.0.0.1/h2/br0";

    #[test]
    fn steps_run_once_and_again_after_a_reset_a_move_or_an_old_marker() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        kv.put(BRIDGE_KEY, BRIDGE).unwrap();
        kv.put(b"/netpipe/v1/bridges/h2/unreadable", b"{").unwrap();
        let adds_entry = |store_name: &str| {
            kv.delete(ENTRY_KEY).unwrap();
            run_pending_steps(&kv, dir.path(), store_name).unwrap();
            kv.get(ENTRY_KEY).unwrap().is_some()
        };

        assert!(adds_entry("h1"));
        assert!(!adds_entry("h1"));

        mark_all_migration_steps_pending(dir.path());
        assert!(adds_entry("h1"));

        let shared = "h1 http://192.0.2.1:2379 /";
        assert!(adds_entry(shared));
        assert!(!adds_entry(shared));

        file::replace_symlink(&dir.path().join(MARKER_FILE), shared).unwrap();
        assert!(adds_entry(shared));
    }

    #[test]
    fn records_outside_a_store_get_the_same_entries() {
        let mut records = KeyValueMap::from([(BRIDGE_KEY.to_vec(), BRIDGE.to_vec())]);
        migrate_records_in_memory(&mut records).unwrap();
        assert_eq!(Vec::from_iter(records.keys()), [ENTRY_KEY, BRIDGE_KEY]);
    }
}
