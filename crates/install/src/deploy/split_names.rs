//! Refuses an upgrade that would have to choose between two containers with volumes and one name.
//!
//! Only one host keeps such a name, and no record tells which container has the data that matters.

use std::collections::{BTreeMap, BTreeSet};

use super::host_facts::DeployHostFacts;
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::REPLICAS_LABEL;
use netpipe_spec::{escape_and_truncate, join_with_commas};

/// Returns whether the record's container will need claims that it does not have yet.
fn stateful_container_lacks_name_claims(
    record: &AttachmentRecord,
    hosts: &[&DeployHostFacts],
) -> bool {
    let Some(id) = record.short_container_id() else {
        return false;
    };
    let mut stateful_ids = hosts
        .iter()
        .filter(|host| host.name == record.owner.host)
        .flat_map(|host| &host.stateful_containers);
    record.stateful.is_none()
        && record.backend.is_none()
        && stateful_ids.any(|stateful| stateful.starts_with(id))
}

pub fn reject_stateful_containers_sharing_name(
    records: &[AttachmentRecord],
    hosts: &[&DeployHostFacts],
) -> Result<()> {
    let mut holders_by_name = BTreeMap::<_, BTreeSet<_>>::new();
    for record in
        records.iter().filter(|record| stateful_container_lacks_name_claims(record, hosts))
    {
        let Some(network) = &record.network else {
            continue;
        };
        for name in record.dns_names_except_withheld() {
            let holder = (&record.owner.host, record.target_for_netns_lookup().to_string());
            let holders = holders_by_name.entry((network, name)).or_default();
            holders.insert(holder);
        }
    }

    let mut splits = Vec::new();
    for ((network, name), holders) in &holders_by_name {
        if BTreeSet::from_iter(holders.iter().map(|(host, _)| host)).len() > 1 {
            let holders = join_with_commas(holders.iter().map(|(host, container)| {
                let [host, container] = [*host, container].map(|text| escape_and_truncate(text));
                format!("`{container}` on `{host}`")
            }));
            let name = escape_and_truncate(name);
            splits.push(format!("`{name}` in network `{network}` leads to {holders}"));
        }
    }
    if splits.is_empty() {
        return Ok(());
    }

    let error = Error::conflict(
        "containers with their own volumes share a name across hosts, and only one would keep it",
    );
    let error = splits.into_iter().fold(error, Error::with_hint);
    Err(error.with_hint("remove the unwanted copies, and pass --no-deps to Compose").with_hint(
        format!(
            "give replicas the label {REPLICAS_LABEL}=true; with devices, which need the new \
             release for that, install it on one host at a time, and then add the label"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Checks containers named `db`, each given as `HOST NETWORK [replica] [claimed]`.
    fn check_containers(containers: &str) -> Result<()> {
        let mut records = Vec::new();
        let mut hosts = Vec::new();
        for (index, text) in containers.split('|').enumerate() {
            let words = Vec::from_iter(text.split(' '));
            let id = index.to_string().repeat(64);
            let record = json!({
                "version": 1, "host": words[0], "target": format!("db-{index}"), "ifname": "eth0",
                "state": "active", "boot_id": "b", "netns_cookie": 1, "kind": "bridge",
                "link": "br0", "mac": "02:00:00:00:00:02", "mtu": 1500, "network": words[1],
                "service": "db", "container": id,
                "stateful": words.contains(&"claimed").then(|| json!({"id": id, "name": "db"})),
            });
            records.push(serde_json::from_value(record).unwrap());
            hosts.push(DeployHostFacts {
                name: words[0].into(),
                stateful_containers: Vec::from_iter((!words.contains(&"replica")).then_some(id)),
                ..DeployHostFacts::default()
            });
        }
        reject_stateful_containers_sharing_name(&records, &Vec::from_iter(&hosts))
    }

    #[test]
    fn only_an_unsettled_name_on_two_hosts_stops_an_upgrade() {
        let error = format!("{:?}", check_containers("h1 shop|h2 shop").unwrap_err());
        let expected = "`db` in network `shop` leads to `db-0` on `h1`, `db-1` on `h2`";
        assert!(error.contains(expected), "{error}");

        for containers in [
            "h1 shop|h1 shop",
            "h1 shop|h2 blog",
            "h1 shop replica|h2 shop replica",
            "h1 shop claimed|h2 shop",
        ] {
            assert!(check_containers(containers).is_ok(), "{containers}");
        }
    }
}
