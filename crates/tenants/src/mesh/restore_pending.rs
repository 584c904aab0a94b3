//! The hosts that have not given their records back since a restore, as this host knew them before.
//!
//! A restored store lacks the containers and hosts that came after the backup. Their routes and tunnels stay until the
//! store knows better. An agent announces itself only after its host has given back.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::model::Mesh;
use super::services::MeshServices;
use netpipe_base::Result;
use netpipe_context::records::LOSS_RECOVERY_PERIOD_SECS;
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::encode;
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_store::Revision;

/// The contents of [`FabricFileName::Mesh`].
#[derive(Default, Serialize, Deserialize)]
pub struct MeshStateFileContents {
    #[serde(flatten)]
    pub mesh: Mesh,
    /// The time of the store's last restore, and its revision. An earlier release saves none.
    #[serde(default)]
    pub moment: Option<(u64, Revision)>,
}

impl MeshStateFileContents {
    pub fn read(state_dir: &Path) -> Option<Self> {
        serde_json::from_str(&FabricFileName::Mesh.read_if_exists(state_dir).ok()??).ok()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostsPendingRepublish {
    /// The time of the restore.
    restored: u64,
    mesh: Mesh,
    /// The hosts that the restored store has never had. Any other host that it lacks was removed.
    unknown: BTreeSet<String>,
}

impl HostsPendingRepublish {
    pub fn read(state_dir: &Path, restored: &RestoreRecord) -> Self {
        let read = || {
            serde_json::from_str::<Self>(&FabricFileName::Awaited.read_if_exists(state_dir).ok()??)
                .ok()
        };
        let kept = read().filter(|kept| kept.restored == restored.at);
        kept.unwrap_or_else(|| {
            Self::new(
                MeshStateFileContents::read(state_dir).unwrap_or_default(),
                restored,
            )
        })
    }

    fn new(
        MeshStateFileContents { mesh, moment }: MeshStateFileContents,
        restored: &RestoreRecord,
    ) -> Self {
        let knows_more =
            |moment: (u64, _)| moment.0 != restored.at && restored.backup_is_older_than(moment);
        let mesh = Some(mesh).filter(|_| moment.is_none_or(knows_more));
        let mesh = mesh.unwrap_or_default();
        Self {
            restored: restored.at,
            unknown: mesh.hosts.0.keys().cloned().collect(),
            mesh,
        }
    }

    pub fn write(&self, state_dir: &Path) -> Result<()> {
        FabricFileName::Awaited.write(state_dir, encode(self)?)
    }

    pub fn is_empty(&self) -> bool {
        self.mesh.hosts.0.is_empty()
    }

    /// Forgets the hosts that have given back, were removed or replaced, or have stayed away for too long.
    pub fn drop_resolved_hosts(
        &mut self,
        stored: &FabricHosts,
        has_given_back: impl Fn(&str) -> bool,
        now: u64,
    ) {
        let numbers = BTreeSet::from_iter(stored.0.values().map(|(node, _)| node.number));
        let is_recent = now < self.restored.saturating_add(LOSS_RECOVERY_PERIOD_SECS);
        self.unknown.retain(|name| !stored.0.contains_key(name));
        let Mesh {
            hosts,
            places,
            members,
            services,
        } = &mut self.mesh;
        hosts
            .0
            .retain(|name, (before, _)| match stored.0.get(name) {
                Some((node, _)) => node.key == before.key && !has_given_back(name),
                None => {
                    is_recent && self.unknown.contains(name) && !numbers.contains(&before.number)
                }
            });
        self.unknown.retain(|name| hosts.0.contains_key(name));
        places.retain(|_, all| {
            all.retain(|_, host| hosts.0.contains_key(host));
            !all.is_empty()
        });
        members.retain(|_, all| {
            all.retain(|_, member| hosts.0.contains_key(&member.owner.host));
            !all.is_empty()
        });
        let mut backends = std::mem::take(&mut services.backends);
        backends.retain(|it| hosts.0.contains_key(&it.owner.host));
        *services = MeshServices {
            backends,
            ..MeshServices::default()
        };
    }

    /// Adds the awaited hosts and their containers to the store's mesh, which must have this host's own addresses too.
    pub fn merge_into_mesh(&self, mesh: &mut Mesh) {
        let awaited = &self.mesh.hosts.0;
        for (name, both) in awaited {
            let stored = mesh.hosts.0.entry(name.clone());
            stored.or_insert_with(|| both.clone()).1 = both.1.clone();
        }
        for (network, before) in &self.mesh.places {
            let places = mesh.places.entry(network.clone()).or_default();
            for (ip, host) in before {
                if places.get(ip).is_none_or(|now| awaited.contains_key(now)) {
                    places.insert(*ip, host.clone());
                }
            }
        }
        // The backup may have backends that have ended since.
        let backends = &mut mesh.services.backends;
        backends.retain(|it| !awaited.contains_key(&it.owner.host));
        backends.extend_from_slice(&self.mesh.services.backends);
        for (tenant, before) in &self.mesh.members {
            let members = mesh.members.entry(tenant.clone()).or_default();
            for (ip, member) in before {
                if members
                    .get(ip)
                    .is_none_or(|now| awaited.contains_key(&now.owner.host))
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

    /// The hosts h1, h2…, and the host of each address 10.0.0.N.
    fn sample_mesh(hosts: &[u16], places: &[(u8, u16)]) -> Mesh {
        let host = |number: &u16| {
            let key = format!("{number:064x}");
            let node = json!({ "version": 1, "number": number, "key": key, "manager": false });
            let vtep = json!({
                "version": 1, "address": format!("192.0.2.{number}"), "mtu": 1500, "behind_nat": false,
                "leaving": false, "member_fails": false, "subnets": [],
            });
            let both = serde_json::from_value(json!([node, vtep])).unwrap();
            (format!("h{number}"), both)
        };
        let place = |(last, host): &(u8, u16)| ([10, 0, 0, *last].into(), format!("h{host}"));
        Mesh {
            hosts: FabricHosts(hosts.iter().map(host).collect()),
            places: [("shop".parse().unwrap(), places.iter().map(place).collect())].into(),
            ..Mesh::default()
        }
    }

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
        back: &str,
        now: u64,
    ) -> Mesh {
        awaited.drop_resolved_hosts(&stored.hosts, |name| back.contains(name), now);
        awaited.merge_into_mesh(&mut stored);
        stored
    }

    #[test]
    fn a_host_keeps_its_routes_until_it_has_given_back_or_is_removed() {
        let all = &mut sample_pending_hosts(71);
        // 6 has moved from h2 to h3 after the backup, and h1 has got 8 after the restore.
        let found =
            merge_pending_hosts(all, sample_mesh(&[1, 2, 3], &[(6, 2), (8, 1)]), "h1", 1000);
        let wanted = sample_mesh(&[1, 2, 3, 4], &[(5, 2), (6, 3), (7, 4), (8, 1)]);
        assert_eq!(found, wanted);
        let found = merge_pending_hosts(all, sample_mesh(&[1, 2, 3, 4], &[]), "h2", 1000);
        assert_eq!(found, sample_mesh(&[1, 2, 3, 4], &[(6, 3), (7, 4), (8, 3)]));
        let found = merge_pending_hosts(all, sample_mesh(&[1, 2], &[]), "", 1000);
        assert_eq!(found, sample_mesh(&[1, 2], &[]));
        assert!(all.is_empty());
    }

    #[test]
    fn no_host_is_awaited_for_ever_or_from_before_the_backup() {
        let late = SAMPLE_RESTORE_RECORD.at + LOSS_RECOVERY_PERIOD_SECS;
        for (revision, now) in [(70, 1000), (71, late)] {
            let found = merge_pending_hosts(
                &mut sample_pending_hosts(revision),
                sample_mesh(&[1], &[]),
                "h1",
                now,
            );
            assert_eq!(found, sample_mesh(&[1], &[]));
        }
    }
}
