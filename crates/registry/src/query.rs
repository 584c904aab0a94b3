//! Finds records by their contents.
//!
//! A host may have thousands of records, and decoding one costs far more than searching its text. So a query first
//! looks for a word in the JSON, and then decodes and checks only the records that have the word. No other file
//! searches the JSON of records.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::attachment_list::{AttachmentList, decode_attachment};
use crate::record::{AddressRecord, AttachmentRecord, EngineNetworkMembership, decode};
use crate::reservation_note::ReservationNote;
use crate::{Registry, host_records, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, Mac, NetworkName, Target, TenantName};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, RangeRequest};

/// A property by which attachments are selected.
#[derive(Debug, Clone, Copy)]
pub enum AttachmentFilter<'a> {
    /// It is a backend, or replaces one.
    Services,
    /// It has a listing for discovery.
    Listing,
    Network(&'a NetworkName),
    PublishedPorts,
    /// Ports that every host of the fabric opens.
    FabricPorts,
    /// A list `in` of its own.
    InboundList,
    AnyTenant,
    Tenant(&'a TenantName),
    DockerNetwork,
    /// See [`AttachmentRecord::short_container_id`].
    ShortId(&'a str),
    /// The id of its container begins with this text. Links of engines' networks have an `EngineId` instead.
    ContainerId(&'a str),
    /// The id by which an engine's network knows its container; for Docker, that of the endpoint.
    EngineId(&'a str),
    /// Any id or name of its container, or the id of the container at its far end, begins with this text.
    AnyId(&'a str),
    Sandbox(&'a Target),
    /// The boot and the cookie of its network namespace.
    Netns(&'a str, u64),
    Mac(Mac),
    /// The name of its end on the host or in a router.
    HostEnd(&'a str),
    Uplink(&'a IfName),
}

impl AttachmentFilter<'_> {
    pub fn matches(self, record: &AttachmentRecord) -> bool {
        let container = record.container.as_deref();
        let engine_id = record.engine_network.as_ref().map(|it| &*it.container);
        let mut ends = record.host_ifname.iter().chain(&record.router_port);
        match self {
            Self::Services => {
                let replaced = record.replaces.as_ref();
                record.backend.is_some() || replaced.is_some_and(|it| self.matches(it))
            }
            Self::Listing => record.listing.is_some(),
            Self::Network(name) => record.network.as_ref() == Some(name),
            Self::PublishedPorts => !record.publish.is_empty(),
            Self::FabricPorts => record.has_fabric_ports(),
            Self::InboundList => record.inbound.is_some(),
            Self::AnyTenant => record.tenant.is_some(),
            Self::Tenant(name) => record.tenant.as_ref() == Some(name),
            Self::DockerNetwork => record.is_docker_endpoint(),
            Self::ShortId(id) => record.short_container_id() == Some(id),
            Self::ContainerId(start) => container.is_some_and(|id| id.starts_with(start)),
            Self::EngineId(id) => engine_id == Some(id),
            Self::AnyId(start) => {
                let far = record.peer.as_ref().and_then(|it| it.container.as_deref());
                let ids = [container, engine_id, far, record.target_dns_name()].into_iter();
                let names = record.dns.iter().flat_map(|dns| &dns.names);
                let mut all = ids.flatten().chain(names.map(|name| name.as_str()));
                all.any(|id| id.starts_with(start))
            }
            Self::Sandbox(sandbox) => record.sandbox.as_ref() == Some(sandbox),
            Self::Netns(boot_id, cookie) => record.is_in_netns(boot_id, cookie),
            Self::Mac(mac) => record.mac == mac,
            Self::HostEnd(name) => ends.any(|end| end.as_str() == name),
            Self::Uplink(link) => record.parent_link() == link,
        }
    }

    /// Text that the JSON of every accepted record contains. Other records may contain it too.
    fn json_search_text(self) -> Cow<'static, str> {
        match self {
            Self::Services => "\"backend\":{".into(),
            Self::Listing => "\"listing\":{".into(),
            Self::Network(name) => format!("\"network\":\"{}\"", escape_json(name.as_str())).into(),
            Self::PublishedPorts => "\"publish\":".into(),
            Self::FabricPorts => "\"fabric:".into(),
            Self::InboundList => "\"in\":".into(),
            Self::AnyTenant => "\"tenant\":".into(),
            Self::Tenant(name) => format!("\"{name}\"").into(),
            Self::DockerNetwork => EngineNetworkMembership::DOCKER_NAME_PREFIX.into(),
            Self::ShortId(text)
            | Self::ContainerId(text)
            | Self::EngineId(text)
            | Self::AnyId(text)
            | Self::HostEnd(text) => escape_json(text).into(),
            Self::Sandbox(sandbox) => escape_json(&sandbox.to_stored_text()).into(),
            Self::Netns(_, cookie) => cookie.to_string().into(),
            Self::Mac(mac) => mac.to_string().into(),
            Self::Uplink(link) => escape_json(link.as_str()).into(),
        }
    }

    /// The attachment in a key and its value, if it is readable and has this property.
    pub fn decode_if_matches(self, key: &[u8], value: &[u8]) -> Option<AttachmentRecord> {
        let record = raw_json_contains(value, &self.json_search_text())
            .then(|| decode_attachment(key, value))?;
        record.ok().filter(|record| self.matches(record))
    }
}

/// The text as it stands inside a string of JSON.
fn escape_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

fn raw_json_contains(value: &[u8], word: &str) -> bool {
    std::str::from_utf8(value).is_ok_and(|text| text.contains(word))
}

/// Tells without decoding that most attachments are no backends.
pub fn may_be_service_backend(value: &[u8]) -> bool {
    raw_json_contains(value, &AttachmentFilter::Services.json_search_text())
}

/// The same for listings.
pub fn may_have_discovery_listing(value: &[u8]) -> bool {
    raw_json_contains(value, &AttachmentFilter::Listing.json_search_text())
}

impl Registry<'_> {
    /// This host's readable attachments that have any of these properties.
    pub fn find_attachments(&self, any: &[AttachmentFilter<'_>]) -> Result<Vec<AttachmentRecord>> {
        let words = Vec::from_iter(any.iter().map(|one| one.json_search_text()));
        let may_match = |pair: &KeyValue| {
            words
                .iter()
                .any(|word| raw_json_contains(&pair.value, word))
        };
        let accepts = |record: &AttachmentRecord| any.iter().any(|one| one.matches(record));
        self.search_attachments(&may_match, &accepts, usize::MAX)
    }

    /// Whether [`Registry::find_attachments`] would find an attachment. The search ends at the first.
    pub fn has_matching_attachment(&self, having: AttachmentFilter<'_>) -> Result<bool> {
        let word = having.json_search_text();
        let may_match = |pair: &KeyValue| raw_json_contains(&pair.value, &word);
        let first = self.search_attachments(&may_match, &|record| having.matches(record), 1)?;
        Ok(!first.is_empty())
    }

    /// This host's attachments that publish ports.
    pub fn attachments_publishing_ports(&self) -> Result<Vec<AttachmentRecord>> {
        self.find_attachments(&[AttachmentFilter::PublishedPorts])
    }

    /// The attachments of all hosts that publish ports, and the unreadable ones that may. Reading them costs as much
    /// as all attachments.
    pub fn port_publishers_on_all_hosts(&self) -> Result<AttachmentList> {
        let having = AttachmentFilter::PublishedPorts;
        let mut pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        pairs.retain(|pair| raw_json_contains(&pair.value, &having.json_search_text()));
        let mut all = AttachmentList::from_key_values(&pairs);
        all.records.retain(|it| having.matches(it) && !it.detaching);
        Ok(all)
    }

    /// The attachments of all hosts that have an address in a network. No other attachment is read.
    ///
    /// # Errors
    /// If one of them is unreadable.
    pub fn list_members_with_address(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<AttachmentRecord>> {
        let mut owners = BTreeSet::new();
        for (_, _, held) in self.used_addresses(Some(network))? {
            owners.extend(held.into_owners().into_iter().filter_map(|it| it.owner));
        }

        let mut members = Vec::new();
        for pair in self.read_ranges(
            owners
                .iter()
                .map(keys::attachment_key)
                .map(RangeRequest::for_key),
        )? {
            members.push(decode_attachment(&pair.key, &pair.value)?);
        }
        members.retain(|member| AttachmentFilter::Network(network).matches(member));
        Ok(members)
    }

    /// A network's attachments on all hosts, also those without an address. Reading them costs as much as all
    /// attachments.
    ///
    /// # Errors
    /// If one of them is unreadable.
    pub fn list_members_on_all_hosts(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<AttachmentRecord>> {
        let having = AttachmentFilter::Network(network);
        let word = having.json_search_text();
        let mut members = Vec::new();
        for pair in self.kv.get_prefix(&keys::all_attachments_prefix())? {
            if raw_json_contains(&pair.value, &word) {
                members.push(decode_attachment(&pair.key, &pair.value)?);
            }
        }
        members.retain(|member| having.matches(member));
        Ok(members)
    }

    /// Those of [`Registry::attachments_on_link`] that meet a condition.
    pub fn find_attachments_on_link(
        &self,
        link: &IfName,
        is_meant: impl Fn(&AttachmentRecord) -> bool,
    ) -> Result<Vec<AttachmentRecord>> {
        if self.copy.is_none() {
            return Ok(self
                .attachments_on_link(link)?
                .into_iter()
                .filter(is_meant)
                .collect());
        }
        // A link may have many users, so the copy's are decoded to spare the shared store from sending them all.
        let is_user = |pair: &KeyValue| {
            let user = AttachmentFilter::Uplink(link).decode_if_matches(&pair.key, &pair.value);
            user.is_some_and(|user| is_meant(&user))
        };
        self.search_attachments(&is_user, &|_| true, usize::MAX)
    }

    /// Finds up to `most` attachments of this host that pass both tests. With a local copy, the shared store sends
    /// only the records that are newer than the copy, and those whose copy passes `may_match`.
    fn search_attachments(
        &self,
        may_match: &dyn Fn(&KeyValue) -> bool,
        accepts: &dyn Fn(&AttachmentRecord) -> bool,
        most: usize,
    ) -> Result<Vec<AttachmentRecord>> {
        let pick = |pairs: &[KeyValue]| {
            let pairs = pairs.iter().filter(|pair| may_match(pair));
            let records = pairs.filter_map(|pair| decode_attachment(&pair.key, &pair.value).ok());
            Vec::from_iter(records.filter(accepts).take(most))
        };
        let all = RangeRequest::for_prefix(keys::one_host_attachments_prefix(self.host));
        let Some((since, copied)) = self.copy.and_then(|copy| copy.attachments()) else {
            return Ok(pick(&self.kv.range(&all)?.kvs));
        };
        let newer = self.kv.range(&host_records::with_modified_after_filter(
            all.clone(),
            since,
        ))?;
        // The store was restored from a backup.
        if newer.revision < since {
            return Ok(pick(&self.kv.range(&all)?.kvs));
        }
        let mut found = pick(&newer.kvs);
        let is_older = |key: &Vec<u8>| newer.kvs.binary_search_by_key(&key, |it| &it.key).is_err();
        let candidates = copied.into_iter().filter(may_match).map(|pair| pair.key);
        for keys in Vec::from_iter(candidates.filter(is_older)).chunks(most.min(MAX_TXN_OPS)) {
            if found.len() >= most {
                break;
            }
            found.extend(pick(&host_records::get_given_keys_in_batches(
                self.kv, keys,
            )?));
        }
        found.sort_by_cached_key(|record| keys::attachment_key(&record.owner));
        Ok(found)
    }

    /// The addresses of a network that stopped Docker containers of other hosts keep, each with its note: `asked`,
    /// or else those of the containers with this name.
    pub fn remote_stopped_container_ips(
        &self,
        network: &NetworkName,
        asked: Option<IpAddr>,
        name: &str,
    ) -> Result<impl Iterator<Item = (IpAddr, String)>> {
        let mut pairs = match asked {
            Some(ip) => Vec::from_iter(self.kv.get(&keys::address_key(network, ip))?),
            None if name.is_empty() => Vec::new(),
            None => self
                .kv
                .get_prefix(&keys::network_addresses_prefix(network))?,
        };
        let word = escape_json(name);
        pairs.retain(|pair| asked.is_some() || raw_json_contains(&pair.value, &word));
        Ok(pairs.into_iter().filter_map(move |pair| {
            let (_, ip) = keys::parse_network_and_ip(&pair.key)?;
            let note = decode::<AddressRecord>(&pair.key, &pair.value).ok()?.note?;
            let is_kept = matches!(ReservationNote::from(note.as_str()), ReservationNote::Docker(host, holder)
                if host != self.host && !holder.uses && (asked.is_some() || holder.name == name));
            is_kept.then_some((ip, note))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::encode;
    use netpipe_store::{Kv, LocalKv};

    /// A record with all properties, one that only replaces it and so has its words, and one with few of them.
    fn sample_records() -> [AttachmentRecord; 3] {
        let text = r#"{"version":1,"host":"h","target":"web","ifname":"eth1","state":"active",
            "boot_id":"b","netns_cookie":4711,"kind":"bridge","link":"br7","host_ifname":"np1",
            "mac":"02:00:00:00:00:0a","mtu":1500,"tenant":"acme","container":"be\"ef",
            "sandbox":"/proc/7/ns/net","dns":{"names":["c0ffeec0ffee"]},
            "engine_network":{"name":"Docker network lan","container":"e1"}}"#;
        let mut full: AttachmentRecord = serde_json::from_str(text).unwrap();
        full.set_services(&["api".parse().unwrap()]);
        full.publish = vec!["fabric:443:443".parse().unwrap()];
        full.inbound = Some("80 from db".parse().unwrap());
        let text = r#"{"version":1,"host":"h","target":"db","ifname":"eth0","state":"active",
            "boot_id":"b","netns_cookie":1,"kind":"bridge","link":"br0",
            "mac":"02:00:00:00:00:02","mtu":1500}"#;
        let plain: AttachmentRecord = serde_json::from_str(text).unwrap();
        let mut replacing = plain.clone();
        replacing.owner.ifname = "eth2".parse().unwrap();
        replacing.replaces = Some(full.clone().into());
        [plain, replacing, full]
    }

    #[test]
    fn the_search_of_the_text_passes_every_record_that_a_query_accepts() {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let samples = sample_records();
        for record in &samples {
            let key = keys::attachment_key(&record.owner);
            kv.put(&key, &encode(record).unwrap()).unwrap();
        }
        let registry = Registry::new(&kv, "h");
        let full = &samples[2];
        for having in [
            AttachmentFilter::Services,
            AttachmentFilter::PublishedPorts,
            AttachmentFilter::FabricPorts,
            AttachmentFilter::InboundList,
            AttachmentFilter::AnyTenant,
            AttachmentFilter::Tenant(full.tenant.as_ref().unwrap()),
            AttachmentFilter::DockerNetwork,
            AttachmentFilter::ShortId("c0ffeec0ffee"),
            AttachmentFilter::ContainerId("be\"e"),
            AttachmentFilter::EngineId("e1"),
            AttachmentFilter::AnyId("c0ffee"),
            AttachmentFilter::AnyId("we"),
            AttachmentFilter::Sandbox(full.sandbox.as_ref().unwrap()),
            AttachmentFilter::Netns("b", 4711),
            AttachmentFilter::Mac(full.mac),
            AttachmentFilter::HostEnd("np1"),
            AttachmentFilter::Uplink(&full.link),
        ] {
            let mut accepted = samples.to_vec();
            accepted.retain(|record| having.matches(record));
            assert!(accepted.contains(full) && !accepted.contains(&samples[0]));
            assert_eq!(
                registry.find_attachments(&[having]).unwrap(),
                accepted,
                "{having:?}"
            );
            assert!(
                registry.has_matching_attachment(having).unwrap(),
                "{having:?}"
            );
        }
    }
}
