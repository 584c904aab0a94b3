//! Finds records by their contents, such as all interfaces that publish a port or have a given MAC.
//!
//! A host may have thousands of attachments, and decoding one costs far more than searching its
//! text. So each `AttachmentFilter` has a substring that every match must contain, and only the
//! records with it are decoded. With a shared store, the host searches its local copy first, and
//! fetches just the likely matches and the records that are newer than the copy.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use crate::attachment_list::{AttachmentList, decode_attachment};
use crate::record::{AddressRecord, AttachmentRecord, EngineNetworkMembership, decode};
use crate::reservation_note::ReservationNote;
use crate::{Registry, host_records, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, Mac, NetworkName, Target, TenantName};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, RangeRequest};

#[derive(Debug, Clone, Copy)]
pub enum AttachmentFilter<'a> {
    /// The attachment is a service backend, or replaces an attachment that is.
    Services,
    Listing,
    Network(&'a NetworkName),
    PublishedPorts,
    /// The attachment publishes ports on every host of the fabric.
    FabricPorts,
    InboundList,
    OutboundList,
    AnyTenant,
    Tenant(&'a TenantName),
    DockerNetwork,
    /// The container has this [`AttachmentRecord::short_container_id`].
    ShortId(&'a str),
    /// The container's ID starts with this text. An attachment in an engine's network is matched by
    /// `EngineId` instead.
    ContainerId(&'a str),
    /// The engine's network knows the container by this ID. For Docker, this is the endpoint ID.
    EngineId(&'a str),
    /// Any ID or name of the container, or the ID of its veth peer's container, starts with this
    /// text.
    AnyId(&'a str),
    /// The engine passed this network namespace for the container.
    Sandbox(&'a Target),
    /// The attachment is in the network namespace with this boot ID and cookie.
    Netns(&'a str, u64),
    Mac(Mac),
    /// The attachment's veth end on the host or in a router has this name.
    HostEnd(&'a str),
    /// The attachment sits on this host link: see `AttachmentRecord::parent_link`.
    Uplink(&'a IfName),
}

impl AttachmentFilter<'_> {
    /// Returns whether the decoded `record` has this property. Unlike the search for
    /// `json_substring_for_prefiltering`, this test is exact.
    pub fn matches(self, record: &AttachmentRecord) -> bool {
        // A record can know its container by two IDs: the one that netpipe looked up in the engine,
        // and the one that the engine's network uses.
        let container_id = record.container.as_deref();
        let engine_id = record.engine_network.as_ref().map(|network| &*network.container);
        let mut host_ends = record.host_ifname.iter().chain(&record.router_port);

        match self {
            Self::Services => {
                let replaced = record.replaces.as_ref();
                record.backend.is_some() || replaced.is_some_and(|previous| self.matches(previous))
            }
            Self::Listing => record.listing.is_some(),
            Self::Network(name) => record.network.as_ref() == Some(name),
            Self::PublishedPorts => !record.publish.is_empty(),
            Self::FabricPorts => record.has_fabric_ports(),
            Self::InboundList => record.inbound.is_some(),
            Self::OutboundList => record.outbound.is_some(),
            Self::AnyTenant => record.tenant.is_some(),
            Self::Tenant(name) => record.tenant.as_ref() == Some(name),
            Self::DockerNetwork => record.is_docker_endpoint(),
            Self::ShortId(id) => record.short_container_id() == Some(id),
            Self::ContainerId(prefix) => container_id.is_some_and(|id| id.starts_with(prefix)),
            Self::EngineId(id) => engine_id == Some(id),
            Self::AnyId(prefix) => container_ids_and_names(record).any(|id| id.starts_with(prefix)),
            Self::Sandbox(sandbox) => record.sandbox.as_ref() == Some(sandbox),
            Self::Netns(boot_id, cookie) => record.is_in_netns(boot_id, cookie),
            Self::Mac(mac) => record.mac == mac,
            Self::HostEnd(name) => host_ends.any(|end| end.as_str() == name),
            Self::Uplink(link) => record.parent_link() == link,
        }
    }

    /// Returns a substring that the JSON of every matching record contains. Records that do not
    /// match may contain it too.
    fn json_substring_for_prefiltering(self) -> Cow<'static, str> {
        match self {
            Self::Services => "\"backend\":{".into(),
            Self::Listing => "\"listing\":{".into(),
            Self::Network(name) => format!("\"network\":\"{}\"", escape_json(name.as_str())).into(),
            Self::PublishedPorts => "\"publish\":".into(),
            // A fabric-wide port is stored as text that starts with `fabric:`. The port numbers
            // follow, so the search text has no closing quote.
            Self::FabricPorts => "\"fabric:".into(),
            Self::InboundList => "\"in\":".into(),
            Self::OutboundList => "\"out\":".into(),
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

    /// Decodes an attachment's record, and returns it if it is readable and matches this filter.
    pub fn decode_if_matches(self, key: &[u8], value: &[u8]) -> Option<AttachmentRecord> {
        if !raw_json_contains(value, &self.json_substring_for_prefiltering()) {
            return None;
        }
        decode_attachment(key, value).ok().filter(|record| self.matches(record))
    }
}

fn container_ids_and_names(record: &AttachmentRecord) -> impl Iterator<Item = &str> {
    let engine_id = record.engine_network.as_ref().map(|network| network.container.as_str());
    let peer_id = record.peer.as_ref().and_then(|peer| peer.container.as_deref());
    let dns_names = record.dns.iter().flat_map(|dns| &dns.names);

    [record.container.as_deref(), engine_id, peer_id, record.target_dns_name()]
        .into_iter()
        .flatten()
        .chain(dns_names.map(|name| name.as_str()))
}

/// Escapes `text` as it would appear inside a JSON string, without the quotes.
fn escape_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

fn raw_json_contains(value: &[u8], search_text: &str) -> bool {
    std::str::from_utf8(value).is_ok_and(|text| text.contains(search_text))
}

/// Returns whether an attachment's raw JSON may describe a service backend. This rules out most
/// attachments without decoding them.
pub fn raw_json_may_be_service_backend(value: &[u8]) -> bool {
    raw_json_contains(value, &AttachmentFilter::Services.json_substring_for_prefiltering())
}

/// Returns whether an attachment's raw JSON may have a discovery listing. This rules out most
/// attachments without decoding them.
pub fn raw_json_may_have_discovery_listing(value: &[u8]) -> bool {
    raw_json_contains(value, &AttachmentFilter::Listing.json_substring_for_prefiltering())
}

const NO_LIMIT: usize = usize::MAX;

/// What a search for attachments looks for. A record must pass both tests.
struct AttachmentSearch<'s> {
    /// The test of the raw record, which saves decoding it.
    may_match: &'s dyn Fn(&KeyValue) -> bool,
    /// The test of the decoded record.
    accepts: &'s dyn Fn(&AttachmentRecord) -> bool,
    /// The number of matches after which the search may stop.
    limit: usize,
}

impl AttachmentSearch<'_> {
    /// Decodes the matching records among `pairs`, up to the limit. Skips unreadable records.
    fn decode_matches(&self, pairs: &[KeyValue]) -> Vec<AttachmentRecord> {
        pairs
            .iter()
            .filter(|pair| (self.may_match)(pair))
            .filter_map(|pair| decode_attachment(&pair.key, &pair.value).ok())
            .filter(self.accepts)
            .take(self.limit)
            .collect()
    }
}

impl Registry<'_> {
    /// Returns this host's readable attachments that match any of the `filters`.
    pub fn find_attachments(
        &self,
        filters: &[AttachmentFilter<'_>],
    ) -> Result<Vec<AttachmentRecord>> {
        let accepts =
            |record: &AttachmentRecord| filters.iter().any(|filter| filter.matches(record));
        if let Some(records) = self.host_attachments_from_read_cache()? {
            return Ok(records.iter().filter(|record| accepts(record)).cloned().collect());
        }

        let search_texts =
            Vec::from_iter(filters.iter().map(|filter| filter.json_substring_for_prefiltering()));
        let may_match = |pair: &KeyValue| {
            search_texts.iter().any(|search_text| raw_json_contains(&pair.value, search_text))
        };
        self.search_attachments(&AttachmentSearch {
            may_match: &may_match,
            accepts: &accepts,
            limit: NO_LIMIT,
        })
    }

    /// Returns whether any of this host's attachments matches `filter`. The search stops at the
    /// first match.
    pub fn has_matching_attachment(&self, filter: AttachmentFilter<'_>) -> Result<bool> {
        if let Some(records) = self.host_attachments_from_read_cache()? {
            return Ok(records.iter().any(|record| filter.matches(record)));
        }

        let search_text = filter.json_substring_for_prefiltering();
        let may_match = |pair: &KeyValue| raw_json_contains(&pair.value, &search_text);
        let first = self.search_attachments(&AttachmentSearch {
            may_match: &may_match,
            accepts: &|record| filter.matches(record),
            limit: 1,
        })?;
        Ok(!first.is_empty())
    }

    pub fn attachments_publishing_ports(&self) -> Result<Vec<AttachmentRecord>> {
        self.find_attachments(&[AttachmentFilter::PublishedPorts])
    }

    /// Returns the attachments of all hosts that publish ports and are not being detached, and the
    /// unreadable records that may publish ports. This reads every attachment record.
    pub fn port_publishers_on_all_hosts(&self) -> Result<AttachmentList> {
        let filter = AttachmentFilter::PublishedPorts;
        let mut pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        pairs.retain(|pair| {
            raw_json_contains(&pair.value, &filter.json_substring_for_prefiltering())
        });

        let mut list = AttachmentList::from_key_values(&pairs);
        list.records.retain(|record| filter.matches(record) && !record.detaching);
        Ok(list)
    }

    /// Returns the attachments of all hosts that have an address in `network`. Reads only the
    /// attachments that the network's address records name.
    ///
    /// # Errors
    /// Fails if one of these attachments is unreadable.
    pub fn list_attachments_with_ip_in_network(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<AttachmentRecord>> {
        let mut owners = BTreeSet::new();
        for (_, _, address_record) in self.used_addresses(Some(network))? {
            owners.extend(address_record.into_owners().into_iter().filter_map(|entry| entry.owner));
        }

        let requests = owners.iter().map(keys::attachment_key).map(RangeRequest::for_key);
        let mut members = Vec::new();
        for pair in self.read_ranges(requests)? {
            members.push(decode_attachment(&pair.key, &pair.value)?);
        }
        // An address record may be an extra entry that blocks the address for an attachment of
        // another network. Such an attachment is no member.
        members.retain(|member| AttachmentFilter::Network(network).matches(member));
        Ok(members)
    }

    /// Returns the attachments of `network` on all hosts, including attachments without an address.
    /// This reads every attachment record.
    ///
    /// # Errors
    /// Fails if a record that may belong to the network is unreadable.
    pub fn list_network_attachments_on_all_hosts(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<AttachmentRecord>> {
        let filter = AttachmentFilter::Network(network);
        let search_text = filter.json_substring_for_prefiltering();

        let mut members = Vec::new();
        for pair in self.kv.get_prefix(&keys::all_attachments_prefix())? {
            if raw_json_contains(&pair.value, &search_text) {
                members.push(decode_attachment(&pair.key, &pair.value)?);
            }
        }

        members.retain(|member| filter.matches(member));
        Ok(members)
    }

    pub fn find_attachments_on_link(
        &self,
        link: &IfName,
        predicate: impl Fn(&AttachmentRecord) -> bool,
    ) -> Result<Vec<AttachmentRecord>> {
        // If this host keeps no local copy of the records, read all of the link's attachments
        // through the store's index, and filter them here.
        if self.local_copy.is_none() || self.has_snapshot() {
            return Ok(self.attachments_on_link(link)?.into_iter().filter(predicate).collect());
        }

        // A link may have many attachments. Apply the whole test to the raw records, so that it
        // already filters the local copy, and the shared store need not send all of the link's
        // attachments.
        let is_wanted_user = |pair: &KeyValue| {
            let user = AttachmentFilter::Uplink(link).decode_if_matches(&pair.key, &pair.value);
            user.is_some_and(|user| predicate(&user))
        };
        self.search_attachments(&AttachmentSearch {
            may_match: &is_wanted_user,
            // `is_wanted_user` is exact, so the decoded records need no second test.
            accepts: &|_| true,
            limit: NO_LIMIT,
        })
    }

    /// Returns this host's readable attachments if there is a snapshot, which decodes them once.
    fn host_attachments_from_read_cache(&self) -> Result<Option<Rc<Vec<AttachmentRecord>>>> {
        let decode = || self.decode_once("attachments", || Ok(self.attachments()?.records));
        self.has_snapshot().then(decode).transpose()
    }

    /// Searches this host's attachments, with the help of its local copy of the records if possible.
    fn search_attachments(&self, search: &AttachmentSearch<'_>) -> Result<Vec<AttachmentRecord>> {
        let request = RangeRequest::for_prefix(keys::one_host_attachments_prefix(self.host));
        if let Some(records) = self.search_with_local_copy(search, &request)? {
            return Ok(records);
        }
        Ok(search.decode_matches(&self.kv.range(&request)?.kvs))
    }

    /// Searches the range of `request`, but fetches from the shared store only the local copy's
    /// matches and any newer records. Returns `None` if there is no usable copy.
    fn search_with_local_copy(
        &self,
        search: &AttachmentSearch<'_>,
        request: &RangeRequest,
    ) -> Result<Option<Vec<AttachmentRecord>>> {
        let Some((copy_revision, copied_pairs)) =
            self.local_copy.and_then(|copy| copy.attachments())
        else {
            return Ok(None);
        };
        let newer_in_store = self
            .kv
            .range(&host_records::with_modified_after_filter(request.clone(), copy_revision))?;
        // A store that is older than the local copy was restored from a backup, so the copy cannot
        // be trusted.
        if newer_in_store.revision < copy_revision {
            return Ok(None);
        }

        // Use the records that are newer than the local copy directly. Fetch the copy's remaining
        // matches from the store, because they may have been deleted there.
        let mut records = search.decode_matches(&newer_in_store.kvs);
        let newer_keys: BTreeSet<_> = newer_in_store.kvs.iter().map(|pair| &pair.key).collect();
        let candidate_keys: Vec<_> = copied_pairs
            .into_iter()
            .filter(search.may_match)
            .map(|pair| pair.key)
            .filter(|key| !newer_keys.contains(key))
            .collect();
        // A batch is no larger than the limit, so a search for a single match fetches one candidate
        // at a time and stops at the first hit.
        for batch in candidate_keys.chunks(search.limit.min(MAX_TXN_OPS)) {
            if records.len() >= search.limit {
                break;
            }
            let pairs = host_records::get_given_keys_in_batches(self.kv, batch)?;
            records.extend(search.decode_matches(&pairs));
        }

        // Return the records in key order, as a plain read of the range would.
        records.sort_by_cached_key(|record| keys::attachment_key(&record.owner));
        Ok(Some(records))
    }

    /// Returns the addresses in `network` that are kept for stopped Docker containers on other
    /// hosts, each with its reservation note. Considers only `requested_ip` if given, and otherwise
    /// the containers called `name`.
    pub fn ips_kept_for_remote_stopped_containers(
        &self,
        network: &NetworkName,
        requested_ip: Option<IpAddr>,
        name: &str,
    ) -> Result<impl Iterator<Item = (IpAddr, String)>> {
        let pairs = match requested_ip {
            Some(ip) => Vec::from_iter(self.kv.get(&keys::address_key(network, ip))?),
            None => self.read_address_records_containing_name(network, name)?,
        };

        // An address that is kept for a Docker container has a note that names the host and the
        // container, and says whether the container is using the address now (`in_use`).
        Ok(pairs.into_iter().filter_map(move |pair| {
            let (_, ip) = keys::parse_network_and_ip(&pair.key)?;
            let note = decode::<AddressRecord>(&pair.key, &pair.value).ok()?.note?;
            let ReservationNote::Docker(host, container) = ReservationNote::from(note.as_str())
            else {
                return None;
            };
            let is_stopped_elsewhere = host != self.host && !container.in_use;
            // With `requested_ip`, the container's name does not matter. Otherwise the name has to
            // be compared, because the search above merely found the text somewhere in the JSON.
            let is_requested = requested_ip.is_some() || container.name == name;
            (is_stopped_elsewhere && is_requested).then_some((ip, note))
        }))
    }

    /// Returns the address records of `network` whose JSON contains `name`. An empty name matches
    /// none.
    fn read_address_records_containing_name(
        &self,
        network: &NetworkName,
        name: &str,
    ) -> Result<Vec<KeyValue>> {
        if name.is_empty() {
            return Ok(Vec::new());
        }

        let search_text = escape_json(name);
        let mut pairs = self.kv.get_prefix(&keys::network_addresses_key_prefix(network))?;
        pairs.retain(|pair| raw_json_contains(&pair.value, &search_text));
        Ok(pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::encode;
    use netpipe_store::{Kv, LocalKv};

    /// Returns three records: a plain record, a record whose JSON has the search texts only because
    /// it replaces the full record, and the full record, which matches every tested filter.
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
    fn the_raw_json_prefilter_drops_no_matching_record() {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let samples = sample_records();
        for record in &samples {
            let key = keys::attachment_key(&record.owner);
            kv.put(&key, &encode(record).unwrap()).unwrap();
        }

        let registry = Registry::new(&kv, "h");
        let full = &samples[2];
        for filter in [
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
            accepted.retain(|record| filter.matches(record));
            assert!(accepted.contains(full) && !accepted.contains(&samples[0]));
            assert_eq!(registry.find_attachments(&[filter]).unwrap(), accepted, "{filter:?}");
            assert!(registry.has_matching_attachment(filter).unwrap(), "{filter:?}");
        }
    }
}
