//! Access to the router namespaces of tenants, on a host with a private /run.

use std::fs::{self, File};

use nix::sched::{CloneFlags, setns};

use super::{Host, Namespaces, Snapshot};

/// This value keeps the router's namespace alive, so drop it after each inspection.
pub struct TestRouter {
    pub tenant: String,
    pub place: Namespaces,
}

/// Lists the routers, except those that are being deleted or whose file is not mounted yet.
pub fn list(host: &Host) -> Vec<TestRouter> {
    host.namespaces().run(|| {
        let router = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let (tenant, _store) = name.strip_prefix("netpipe-")?.rsplit_once('-')?;
            setns(File::open(entry.path()).ok()?, CloneFlags::CLONE_NEWNET).ok()?;
            Some(TestRouter {
                tenant: tenant.to_owned(),
                place: Namespaces::open("/proc/thread-self/ns/net"),
            })
        };
        let entries = fs::read_dir("/run/netns").unwrap();
        entries.flatten().filter_map(router).collect()
    })
}

#[track_caller]
pub fn add_to_snapshot(mut snapshot: Snapshot, host: &Host) -> Snapshot {
    for TestRouter { tenant, place } in list(host) {
        snapshot.add_namespace(&format!("router of {tenant}"), &place);
    }
    snapshot
}
