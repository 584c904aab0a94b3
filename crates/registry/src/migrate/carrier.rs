//! Finds out who carries a tenant's VLAN from 0.6.0, where each host decided that by its own bridge.
//!
//! Only a host knows whose its bridge is. So each one reports that once, before it carries anything,
//! and the answer follows from the reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Registry;
use crate::fabric::FabricHosts;
use crate::record::NetworkRecord;
use netpipe_base::Result;
use netpipe_spec::CarriedBy;

/// What a host has reported about the bridge of a VLAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BridgeReport {
    Awaited,
    Missing,
    /// netpipe has created the bridge on demand, and the fabric has carried its VLANs.
    Automatic,
    /// The bridge is the user's, and may have a trunk.
    OfUser,
}

/// The reports by host. Empty if a command has chosen the carrier.
pub type BridgeReports = BTreeMap<String, BridgeReport>;

/// Two users' bridges may be joined by a trunk. One cannot, and is outvoted if the fabric may be
/// connecting two other hosts.
fn choose_fabric_or_trunk_from_bridge_reports(reports: &BridgeReports) -> CarriedBy {
    let count = |kind| reports.values().filter(|report| **report == kind).count();
    let automatic = count(BridgeReport::Automatic);
    match count(BridgeReport::OfUser) {
        0 => CarriedBy::Fabric,
        1 if automatic > 0 && automatic + count(BridgeReport::Awaited) > 1 => CarriedBy::Fabric,
        _ => CarriedBy::Trunk,
    }
}

impl Registry<'_> {
    /// Returns whether the network's carrier depends on a report that this host has yet to make.
    pub fn awaits_this_hosts_vlan_bridge_report(&self, record: &NetworkRecord) -> bool {
        record.spec.is_tenant_vlan()
            && (record.spec.carried_by.is_none()
                || record.bridge_reports.get(self.host) == Some(&BridgeReport::Awaited))
    }

    /// Returns `record` with this host's report, and the carrier that follows. Writes nothing.
    pub fn network_with_this_hosts_bridge_report(
        &self,
        record: &NetworkRecord,
        report: BridgeReport,
    ) -> Result<NetworkRecord> {
        let mut record = record.clone();
        if record.spec.carried_by.is_none() {
            let FabricHosts(hosts) = FabricHosts::read(self.kv)?;
            // A trunk's network has no number. 0.6.0 dropped its carrier when it rewrote the record.
            if record.segment.is_none() && !hosts.is_empty() {
                record.spec.carried_by = Some(CarriedBy::Trunk);
                return Ok(record);
            }
            let hosts = hosts.into_keys();
            record.bridge_reports = hosts.map(|host| (host, BridgeReport::Awaited)).collect();
        }

        record.bridge_reports.insert(self.host.into(), report);
        record.spec.carried_by =
            Some(choose_fabric_or_trunk_from_bridge_reports(&record.bridge_reports));
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::BridgeReport::{Automatic, Awaited, Missing, OfUser};
    use super::*;
    use crate::record::decode;
    use netpipe_store::LocalKv;

    fn decode_vlan(more_fields: &str) -> NetworkRecord {
        let fields = r#""version":1,"bridge":"br0","vlan":10,"tenant":"acme","segment":1"#;
        let stored = format!("{{{fields}{more_fields}}}");
        decode(b"/netpipe/v1/networks/acme", stored.as_bytes()).unwrap()
    }

    #[test]
    fn layer2_is_read_as_the_fabric() {
        assert_eq!(decode_vlan(r#","layer2":true"#), decode_vlan(r#","carried_by":"fabric""#));
    }

    #[test]
    fn a_host_reports_once_and_leaves_the_old_fields_alone() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let registry = Registry::new(&kv, "h1");
        let old = decode_vlan("");
        assert!(registry.awaits_this_hosts_vlan_bridge_report(&old));

        for (report, carrier) in [(Automatic, CarriedBy::Fabric), (OfUser, CarriedBy::Trunk)] {
            let record = registry.network_with_this_hosts_bridge_report(&old, report).unwrap();
            assert_eq!(record.spec.carried_by, Some(carrier));
            assert!(!registry.awaits_this_hosts_vlan_bridge_report(&record));
            assert!(!record.spec.layer2);
            assert_eq!(record.segment, old.segment);
        }
    }

    #[test]
    fn no_order_of_upgrades_loops_trunks_or_parts_carried_hosts() {
        const KINDS: [BridgeReport; 4] = [Awaited, Missing, Automatic, OfUser];
        for number in 0..KINDS.len().pow(4) {
            let hosts = [1, 4, 16, 64].map(|place| KINDS[number / place % KINDS.len()]);
            let names = ["h1", "h2", "h3", "h4"].map(String::from);
            let carrier =
                choose_fabric_or_trunk_from_bridge_reports(&names.into_iter().zip(hosts).collect());

            let count = |kind| hosts.iter().filter(|host| **host == kind).count();
            // An awaited host may be one that the fabric connects.
            let may_connect_hosts = count(Automatic) > 0 && count(Automatic) + count(Awaited) > 1;
            if count(OfUser) > 1 {
                assert_eq!(carrier, CarriedBy::Trunk, "{hosts:?}");
            } else if may_connect_hosts {
                assert_eq!(carrier, CarriedBy::Fabric, "{hosts:?}");
            }
        }
    }
}
