//! The ports on every host, one by one, and their record.

use std::collections::BTreeMap;

use super::{FabricPortsRecord, FabricServicePortRange, ServiceId};
use crate::record::{AttachmentRecord, RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{PortMapping, PortProtocol, TenantName};
use netpipe_store::{Compare, Op, Txn};

/// The service of each port that every host opens.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FabricPortClaims(pub BTreeMap<(PortProtocol, u16), ServiceId>);

impl FabricPortClaims {
    /// The most ports of a fabric. Each of them is an element for each backend, in a router on every host.
    pub const MAX_PORTS: usize = 1024;

    /// Those of these ports that are for every host.
    pub fn from_published_ports(service: &ServiceId, ports: &[PortMapping]) -> Self {
        let each = |one: &PortMapping| {
            let protocol = one.protocol;
            one.host_ports().map(move |port| (protocol, port))
        };
        let all = ports.iter().filter(|one| one.fabric).flat_map(each);
        Self(all.map(|port| (port, service.clone())).collect())
    }

    /// The ports that these attachments ask for. Of two services with one port, the first has it.
    pub fn from_backends<'r>(records: impl IntoIterator<Item = &'r AttachmentRecord>) -> Self {
        let mut all = Self::default();
        for record in records.into_iter().filter(|record| !record.detaching) {
            if let Some(service) = record.published_ports_service_id() {
                all.add_unclaimed(Self::from_published_ports(&service, &record.publish));
            }
        }
        all
    }

    /// A record that something else has written may have any size, so its entries count only up to a bound.
    pub fn from_record(record: &FabricPortsRecord) -> Self {
        let each = |one: &FabricServicePortRange| {
            let protocol = one.protocol;
            let service = (one.tenant.clone(), one.service.clone());
            let ports = one.ports.clone();
            ports.map(move |port| ((protocol, port), service.clone()))
        };
        let all = record.ports.iter().flat_map(each);
        Self(all.take(2 * Self::MAX_PORTS).collect())
    }

    pub fn to_record(&self) -> FabricPortsRecord {
        let mut ports: Vec<FabricServicePortRange> = Vec::new();
        for (&(protocol, port), (tenant, service)) in &self.0 {
            let goes_on = |last: &&mut FabricServicePortRange| {
                (last.protocol, &last.tenant, &last.service) == (protocol, tenant, service)
                    && last.ports.end().checked_add(1) == Some(port)
            };
            match ports.last_mut().filter(goes_on) {
                Some(last) => last.ports = *last.ports.start()..=port,
                None => ports.push(FabricServicePortRange {
                    tenant: tenant.clone(),
                    service: service.clone(),
                    protocol,
                    ports: port..=port,
                }),
            }
        }
        let version = RECORD_VERSION;
        FabricPortsRecord { version, ports }
    }

    /// Adds those of the other ports that are free.
    pub fn add_unclaimed(&mut self, other: Self) {
        for (port, service) in other.0 {
            self.0.entry(port).or_insert(service);
        }
    }

    /// Those that `other` lacks, or has for another service.
    #[must_use]
    pub fn difference(mut self, other: &Self) -> Self {
        self.0
            .retain(|port, service| other.0.get(port) != Some(service));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_tenant(&self, tenant: &TenantName) -> bool {
        self.0.values().any(|(own, _)| own == tenant)
    }

    /// Whether one of them is among these ports of a host.
    pub fn overlaps(&self, publish: &PortMapping) -> bool {
        let (first, last) = publish.host_ports().into_inner();
        let range = (publish.protocol, first)..=(publish.protocol, last);
        self.0.range(range).next().is_some()
    }
}

impl AttachmentRecord {
    /// The service whose backends share its published ports, with the tenant.
    pub fn published_ports_service_id(&self) -> Option<ServiceId> {
        self.tenant
            .clone()
            .zip(self.published_ports_service().cloned())
    }

    pub fn has_fabric_ports(&self) -> bool {
        self.publish.iter().any(|one| one.fabric)
    }
}

impl Registry<'_> {
    /// The ports on every host, and the condition that they are still the same.
    pub fn read_port_claims(&self) -> Result<(FabricPortClaims, Compare)> {
        let key = keys::fabric_ports_key();
        let Some(pair) = self.kv.get(&key)? else {
            return Ok((FabricPortClaims::default(), Compare::key_missing(key)));
        };
        let claims = FabricPortClaims::from_record(&decode(&key, &pair.value)?);
        Ok((claims, Compare::value_equals(key, pair.value)))
    }

    /// Returns false if another process has changed them since they were read.
    pub fn replace_port_claims(&self, as_read: Compare, claims: &FabricPortClaims) -> Result<bool> {
        let change = if claims.is_empty() {
            Op::delete(keys::fabric_ports_key())
        } else {
            Op::put(keys::fabric_ports_key(), encode(&claims.to_record())?)
        };
        let txn = Txn::when([as_read]).then([change]);
        Ok(self.kv.txn(&txn)?.succeeded)
    }
}

#[cfg(test)]
mod tests {
    use super::FabricPortClaims;

    fn parse_claims(service: &str, ports: &str) -> FabricPortClaims {
        let service = ("acme".parse().unwrap(), service.parse().unwrap());
        let ports = Vec::from_iter(ports.split(' ').map(|text| text.parse().unwrap()));
        FabricPortClaims::from_published_ports(&service, &ports)
    }

    #[test]
    fn the_record_joins_consecutive_ports_of_one_service() {
        let mut all = parse_claims("api", "fabric:80-81:80-81 fabric:82:9 fabric:83:9/udp 84:9");
        all.add_unclaimed(parse_claims("web", "fabric:82-83:82-83 fabric:65535:1"));
        let record = all.to_record();
        let shown = record.ports.iter();
        let shown = shown.map(|it| format!("{} {:?}/{}", it.service, it.ports, it.protocol));
        assert_eq!(
            Vec::from_iter(shown).join(", "),
            "api 80..=82/tcp, web 83..=83/tcp, web 65535..=65535/tcp, api 83..=83/udp"
        );
        assert_eq!(FabricPortClaims::from_record(&record), all);
        assert!(all.overlaps(&"127.0.0.1:70-80:70-80".parse().unwrap()));
        assert!(!all.overlaps(&"80:80/udp".parse().unwrap()));
        let missing = parse_claims("web", "fabric:82-83:82-83").difference(&all);
        assert_eq!(missing, parse_claims("web", "fabric:82:82"));
    }
}
