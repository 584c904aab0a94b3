//! Remembers which running containers netpipe has had to take out of a network, so that
//! `netpipe status` can tell the user.
//!
//! An evicted container keeps running, and no record is left to show that anything is missing. So
//! each eviction leaves a marker file in a directory for the current boot. A marker stops being
//! reported once the container's network namespace is gone, or has a link in that network again.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, command};
use netpipe_context::targets::listed_names::filter_by_ifname_else_other_fields;
use netpipe_context::{Context, agent};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, Target};
use netpipe_sys::netns::other_netns;

#[derive(Debug, Serialize, Deserialize)]
pub struct NetworkEvictionMarker {
    pub target: Target,
    pub network: NetworkName,
    /// Why the target was evicted, as a message for the user.
    pub reason: String,
    netns_cookie: u64,
    /// The engine that connects the container at each start, such as `docker`, if any.
    engine: Option<String>,
    /// The interface that was removed. `None` if the marker does not name it.
    ifname: Option<IfName>,
}

impl NetworkEvictionMarker {
    /// Returns the command that restarts, and so reconnects, the container. Returns `None` if no
    /// engine connects the container when it starts.
    pub fn format_restart_command(&self) -> Option<String> {
        Some(format!("{} restart {}", self.engine.as_ref()?, self.target))
    }

    /// Returns the command that deletes this marker, and detaches none of the interfaces that the
    /// target still has, `attached`. Returns `None` if both the removed interface's name and the
    /// network's name would select one of those.
    pub fn format_command_to_dismiss_eviction(
        &self,
        attached: &[AttachmentRecord],
    ) -> Option<String> {
        let selects_nothing = |name: &IfName| {
            name.as_str().parse().is_ok_and(|term| {
                let mut selected = attached.to_vec();
                filter_by_ifname_else_other_fields(&mut selected, &term);
                selected.is_empty()
            })
        };

        let network_name = self.network.as_str().parse::<IfName>().ok();
        let mut names = self.ifname.clone().into_iter().chain(network_name);
        let name = names.find(selects_nothing)?;
        Some(command!("netpipe detach", self.target, name).to_string())
    }

    /// Returns whether a detach of `name`, which has removed interfaces in `left_networks`, shows
    /// that the user wants the target out of this marker's network. `name` may be the network's.
    fn is_eviction_dismissed_by_detach(
        &self,
        name: &IfName,
        left_networks: &[&NetworkName],
    ) -> bool {
        self.ifname.as_ref().is_none_or(|ifname| ifname == name)
            || self.network.as_str() == name.as_str()
            || left_networks.contains(&&self.network)
    }
}

fn eviction_markers_dir_path(ctx: &Context) -> PathBuf {
    agent::per_boot_state_dir_path(&ctx.state_dir, "disconnected")
}

/// Writes the marker file for an evicted attachment, unless it has no network. Call this before
/// removing the attachment, so that a crash of netpipe cannot lose the marker.
pub(crate) fn write_eviction_marker(
    ctx: &Context,
    record: &AttachmentRecord,
    reason: String,
) -> Result<()> {
    let Some(network) = record.network.clone() else {
        return Ok(());
    };

    let marker = NetworkEvictionMarker {
        target: record.owner.target.clone(),
        network,
        reason,
        netns_cookie: record.netns_cookie,
        engine: find_engine_that_attaches_at_start(record).map(str::to_owned),
        ifname: Some(record.owner.ifname.clone()),
    };

    let directory = eviction_markers_dir_path(ctx);
    file::create_private_dir(&directory).or_file_error("create", &directory)?;
    let path = directory.join(format!("{}-{}", marker.netns_cookie, record.mac));
    let text = serde_json::to_vec(&marker).or_fail_with(|| "cannot write a state file".into())?;
    file::write_atomically(&path, &text, FileMode::Private, Durability::Unsynced)
}

/// Returns the engine that connects the container at each start, by a network plugin or by
/// netpipe's OCI hook.
///
/// `None` means that neither made the link, as after a plain `netpipe attach`.
fn find_engine_that_attaches_at_start(record: &AttachmentRecord) -> Option<&str> {
    if let Some(membership) = &record.engine_network
        && let Some((engine, _)) = membership.engine_and_name()
    {
        return Some(engine);
    }

    let is_connected_by_hook = record.at_start.is_some();
    if !is_connected_by_hook {
        return None;
    }

    Some(record.engine_program().as_str())
}

fn read_eviction_markers(ctx: &Context) -> Vec<(PathBuf, NetworkEvictionMarker)> {
    let Ok(entries) = fs::read_dir(eviction_markers_dir_path(ctx)) else {
        return Vec::new();
    };

    let mut markers = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        if let Ok(bytes) = fs::read(&path)
            && let Ok(marker) = serde_json::from_slice(&bytes)
        {
            markers.push((path, marker));
        }
    }
    markers
}

/// Returns the markers whose network namespace still exists and still has no link in the marker's
/// network.
pub fn list_still_disconnected(ctx: &Context) -> Result<Vec<NetworkEvictionMarker>> {
    // `find_path_by_cookie` reuses a scan of all namespaces that began after `since`, so the loop
    // scans at most once.
    let since = Instant::now();
    let mut disconnected = Vec::new();
    for (_, marker) in read_eviction_markers(ctx) {
        let in_netns = AttachmentFilter::Netns(ctx.boot_id()?, marker.netns_cookie);
        let attachments = ctx.registry()?.find_attachments(&[in_netns])?;
        let is_connected =
            attachments.iter().any(|record| record.network.as_ref() == Some(&marker.network));
        if !is_connected && other_netns::find_path_by_cookie(marker.netns_cookie, since).is_some() {
            disconnected.push(marker);
        }
    }
    Ok(disconnected)
}

/// Returns the paths of a target's marker files that a detach on purpose makes obsolete. That
/// detach has removed the attachments `removed`. If it was limited to `ifname`, the markers of
/// other interfaces are left out.
pub(crate) fn list_eviction_markers_ended_by_detach(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
    removed: &[AttachmentRecord],
) -> Vec<PathBuf> {
    let markers = read_eviction_markers(ctx);
    if markers.is_empty() {
        return Vec::new();
    }

    // `target` may be a container's id, whereas a marker has the name. The eviction may have
    // removed the last record that connects the two, so the target itself is looked up.
    let lookup = ctx.resolve_target(target, None);
    let canonical_name = lookup.as_ref().map_or(target, |resolved| &resolved.target);
    let left_networks: Vec<_> =
        removed.iter().filter_map(|record| record.network.as_ref()).collect();

    let mut dismissed = Vec::new();
    for (path, marker) in markers {
        let is_of_target = marker.target == *target || marker.target == *canonical_name;
        if is_of_target
            && ifname
                .is_none_or(|name| marker.is_eviction_dismissed_by_detach(name, &left_networks))
        {
            dismissed.push(path);
        }
    }
    dismissed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detaching_another_interface_keeps_the_marker() {
        let shop: NetworkName = "shop".parse().unwrap();
        let lab: NetworkName = "lab".parse().unwrap();
        let name = |text: &str| text.parse::<IfName>().unwrap();
        let marker = NetworkEvictionMarker {
            target: Target::Container("web".into()),
            network: shop.clone(),
            reason: String::new(),
            netns_cookie: 1,
            engine: None,
            ifname: Some(name("eth1")),
        };

        assert!(!marker.is_eviction_dismissed_by_detach(&name("eth2"), &[&lab]));
        assert!(!marker.is_eviction_dismissed_by_detach(&name("eht1"), &[]));
        assert!(marker.is_eviction_dismissed_by_detach(&name("eth1"), &[]));
        assert!(marker.is_eviction_dismissed_by_detach(&name("shop"), &[]));
        // After the eviction, the target has joined the network again as `eth3`.
        assert!(marker.is_eviction_dismissed_by_detach(&name("eth3"), &[&shop]));
    }
}
