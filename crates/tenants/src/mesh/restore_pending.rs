//! Keeps other hosts' containers reachable after the store has been restored from a backup.
//!
//! Until a host has republished its records, it is *pending* or *awaited*, and this host's saved
//! mesh fills in for it. An agent registers as running only after its host has republished.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::model::Mesh;
use super::services::MeshServices;
use netpipe_base::Result;
use netpipe_context::records::LOSS_RECOVERY_PERIOD_SECS;
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::fabric::{FabricHosts, NodeRecord};
use netpipe_registry::record::encode;
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_store::Revision;

/// The contents of [`FabricFileName::Mesh`].
#[derive(Default, Serialize, Deserialize)]
pub struct MeshStateFileContents {
    #[serde(flatten)]
    pub mesh: Mesh,
    /// The state of the store when the mesh was saved: the time of its last restore, and its
    /// revision. `None` if unknown.
    #[serde(default)]
    pub moment: Option<(u64, Revision)>,
}

impl MeshStateFileContents {
    pub fn read(state_dir: &Path) -> Option<Self> {
        serde_json::from_str(&FabricFileName::Mesh.read_if_exists(state_dir).ok()??).ok()
    }

    /// Returns whether the saved mesh may know something that the backup lacks, because the mesh
    /// was saved after the backup and before `restore`.
    fn may_be_newer_than_backup(&self, restore: &RestoreRecord) -> bool {
        let Some((last_restore_time, revision)) = self.moment else {
            return true;
        };
        // A mesh that was saved after this restore carries the restore's own time.
        let predates_restore = last_restore_time != restore.at;
        predates_restore && restore.backup_is_older_than((last_restore_time, revision))
    }
}

/// The hosts that have yet to republish their records after a store restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostsPendingRepublish {
    /// The time of the restore, in seconds since the Unix epoch.
    restored: u64,
    /// The pending hosts, with their containers and backends, as known before the restore.
    mesh: Mesh,
    /// The pending hosts that have not appeared in the store since the restore. A pending host that
    /// is missing from both the store and this set has been removed from the fabric.
    unknown: BTreeSet<String>,
}

impl HostsPendingRepublish {
    /// Returns the hosts that have yet to republish their records after the restore `restored`.
    ///
    /// Reads them from their state file if it is for this restore, and otherwise derives them from
    /// the agent's saved copy of the fabric's state.
    pub fn read(state_dir: &Path, restored: &RestoreRecord) -> Self {
        match Self::read_state_file(state_dir) {
            Some(saved) if saved.restored == restored.at => saved,
            _ => Self::new(MeshStateFileContents::read(state_dir).unwrap_or_default(), restored),
        }
    }

    fn read_state_file(state_dir: &Path) -> Option<Self> {
        let text = FabricFileName::Awaited.read_if_exists(state_dir);
        serde_json::from_str(&text.ok().flatten()?).ok()
    }

    /// Starts to wait for all hosts of the `saved` mesh. Waits for none if that mesh is no newer
    /// than the backup, or was saved after the restore.
    fn new(saved: MeshStateFileContents, restore: &RestoreRecord) -> Self {
        let mesh =
            if saved.may_be_newer_than_backup(restore) { saved.mesh } else { Mesh::default() };
        let FabricHosts(hosts) = &mesh.hosts;
        Self { restored: restore.at, unknown: hosts.keys().cloned().collect(), mesh }
    }

    pub fn write(&self, state_dir: &Path) -> Result<()> {
        FabricFileName::Awaited.write(state_dir, encode(self)?)
    }

    pub fn is_empty(&self) -> bool {
        self.mesh.hosts.0.is_empty()
    }

    /// Stops waiting for the hosts that have republished their records, were removed or replaced,
    /// or have been missing from the store for too long.
    ///
    /// `stored` are the hosts in the store, and `now` is in seconds since the Unix epoch. A pending
    /// host is in one of these situations:
    ///
    /// - In the store with the same key, like a host that joined before the backup: stays pending
    ///   until it has republished.
    /// - In the store with another key: a different machine has taken the name, so the wait ends.
    /// - Not seen in the store since the restore, like a host that joined after the backup: stays
    ///   pending for `LOSS_RECOVERY_PERIOD_SECS`, unless another host has taken its number.
    /// - Seen in the store since the restore, but gone now: the host was removed, so the wait ends.
    pub fn stop_waiting_for_resolved_hosts(
        &mut self,
        stored: &FabricHosts,
        has_republished: impl Fn(&str) -> bool,
        now: u64,
    ) {
        let FabricHosts(stored) = stored;
        // Note which hosts have appeared in the store, so that their later absence counts as a
        // removal.
        self.unknown.retain(|name| !stored.contains_key(name));

        let stored_numbers = BTreeSet::from_iter(stored.values().map(|(node, _)| node.number));
        let restore_is_recent = now < self.restored.saturating_add(LOSS_RECOVERY_PERIOD_SECS);
        let is_still_pending = |name: &str, saved_node: &NodeRecord| {
            if let Some((node, _)) = stored.get(name) {
                // `key` is the digest of the host's public key. Another key means that a different
                // machine now has the name.
                let is_same_host = node.key == saved_node.key;
                return is_same_host && !has_republished(name);
            }
            let number_is_taken = stored_numbers.contains(&saved_node.number);
            restore_is_recent && self.unknown.contains(name) && !number_is_taken
        };
        let FabricHosts(pending) = &mut self.mesh.hosts;
        pending.retain(|name, (saved_node, _)| is_still_pending(name, saved_node));

        self.forget_data_of_resolved_hosts();
    }

    fn forget_data_of_resolved_hosts(&mut self) {
        let Mesh { hosts: FabricHosts(pending), locations, members, services } = &mut self.mesh;

        self.unknown.retain(|name| pending.contains_key(name));
        locations.retain(|_, entries| {
            entries.retain(|_, host| pending.contains_key(host));
            !entries.is_empty()
        });
        members.retain(|_, entries| {
            entries.retain(|_, member| pending.contains_key(&member.owner.host));
            !entries.is_empty()
        });

        // Of the services, keep just the backends: `merge_into_mesh` uses nothing else.
        let mut backends = std::mem::take(&mut services.backends);
        backends.retain(|backend| pending.contains_key(&backend.owner.host));
        *services = MeshServices { backends, ..MeshServices::default() };
    }

    /// Adds the hosts that have not republished their records, and their containers, to `mesh`.
    /// `mesh` comes from the store, and must still include this host's own addresses.
    pub fn merge_into_mesh(&self, mesh: &mut Mesh) {
        // Add the pending hosts that the store lacks. A host that the store has keeps the store's
        // `node` record, but gets its saved tunnel endpoint (`vtep`), which is newer than the
        // backup's.
        let FabricHosts(pending) = &self.mesh.hosts;
        let FabricHosts(hosts) = &mut mesh.hosts;
        for (name, (node, vtep)) in pending {
            if let Some((_, stored_vtep)) = hosts.get_mut(name) {
                stored_vtep.clone_from(vtep);
            } else {
                hosts.insert(name.clone(), (node.clone(), vtep.clone()));
            }
        }

        // Prefer each address's host from before the restore, unless the store assigns the address
        // to a host whose records are up to date.
        for (network, saved_locations) in &self.mesh.locations {
            let locations = mesh.locations.entry(network.clone()).or_default();
            for (ip, host) in saved_locations {
                if locations.get(ip).is_none_or(|stored_host| pending.contains_key(stored_host)) {
                    locations.insert(*ip, host.clone());
                }
            }
        }

        // For hosts that have not republished their records, use the backends known before the
        // restore. The restored backup may list backends that have stopped since.
        let backends = &mut mesh.services.backends;
        backends.retain(|backend| !pending.contains_key(&backend.owner.host));
        backends.extend_from_slice(&self.mesh.services.backends);

        // Merge the containers' names by the same rule as their locations: the saved entry wins,
        // unless the store's entry belongs to a host that is not pending.
        for (tenant, saved_members) in &self.mesh.members {
            let members = mesh.members.entry(tenant.clone()).or_default();
            for (ip, member) in saved_members {
                if members
                    .get(ip)
                    .is_none_or(|stored_member| pending.contains_key(&stored_member.owner.host))
                {
                    members.insert(*ip, member.clone());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SAMPLE_RESTORE_RECORD: RestoreRecord = RestoreRecord {
        version: 1,
        at: 1000,
        backup_at: 500,
        revision: 70,
        previous: 0,
        written: 0,
    };

    /// Returns a mesh with the hosts h1, h2 and so on. Each `(N, host)` in `locations` puts
    /// 10.0.0.N on that host.
    fn sample_mesh(hosts: &[u16], locations: &[(u8, u16)]) -> Mesh {
        let host = |number: &u16| {
            let key = format!("{number:064x}");
            let node = json!({ "version": 1, "number": number, "key": key, "manager": false });
            let vtep = json!({
                "version": 1, "address": format!("192.0.2.{number}"), "mtu": 1500, "behind_nat": false,
                "leaving": false, "member_fails": false, "subnets": [],
            });
            let records = serde_json::from_value(json!([node, vtep])).unwrap();
            (format!("h{number}"), records)
        };
        let location = |(last, host): &(u8, u16)| ([10, 0, 0, *last].into(), format!("h{host}"));
        Mesh {
            hosts: FabricHosts(hosts.iter().map(host).collect()),
            locations: [("shop".parse().unwrap(), locations.iter().map(location).collect())].into(),
            ..Mesh::default()
        }
    }

    /// Returns the pending hosts of a mesh saved at `revision`. The backup has revision 70.
    fn sample_pending_hosts(revision: Revision) -> HostsPendingRepublish {
        let saved = MeshStateFileContents {
            mesh: sample_mesh(&[1, 2, 3, 4], &[(5, 2), (6, 3), (7, 4), (8, 3)]),
            moment: Some((0, revision)),
        };
        let saved = serde_json::from_slice(&encode(&saved).unwrap()).unwrap();
        HostsPendingRepublish::new(saved, &SAMPLE_RESTORE_RECORD)
    }

    fn merge_pending_hosts(
        awaited: &mut HostsPendingRepublish,
        mut stored: Mesh,
        republished: &str,
        now: u64,
    ) -> Mesh {
        awaited.stop_waiting_for_resolved_hosts(
            &stored.hosts,
            |name| republished.contains(name),
            now,
        );
        awaited.merge_into_mesh(&mut stored);
        stored
    }

    #[test]
    fn a_host_keeps_its_routes_until_it_republishes_or_is_removed() {
        let pending = &mut sample_pending_hosts(71);

        // 10.0.0.6 has moved from h2 to h3 after the backup, and h1 has received 10.0.0.8 after the
        // restore.
        let merged =
            merge_pending_hosts(pending, sample_mesh(&[1, 2, 3], &[(6, 2), (8, 1)]), "h1", 1000);
        let expected = sample_mesh(&[1, 2, 3, 4], &[(5, 2), (6, 3), (7, 4), (8, 1)]);
        assert_eq!(merged, expected);

        // h2 republishes, so its saved address 10.0.0.5 is dropped.
        let merged = merge_pending_hosts(pending, sample_mesh(&[1, 2, 3, 4], &[]), "h2", 1000);
        assert_eq!(merged, sample_mesh(&[1, 2, 3, 4], &[(6, 3), (7, 4), (8, 3)]));

        // h3 and h4 are removed from the fabric.
        let merged = merge_pending_hosts(pending, sample_mesh(&[1, 2], &[]), "", 1000);
        assert_eq!(merged, sample_mesh(&[1, 2], &[]));
        assert!(pending.is_empty());
    }

    #[test]
    fn no_host_is_awaited_if_the_saved_mesh_is_too_old_or_the_wait_is_over() {
        let late = SAMPLE_RESTORE_RECORD.at + LOSS_RECOVERY_PERIOD_SECS;
        for (revision, now) in [(70, 1000), (71, late)] {
            let merged = merge_pending_hosts(
                &mut sample_pending_hosts(revision),
                sample_mesh(&[1], &[]),
                "h1",
                now,
            );
            assert_eq!(merged, sample_mesh(&[1], &[]));
        }
    }
}
