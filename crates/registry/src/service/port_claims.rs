//! Tracks which service has each of the ports that are published on every host.
//!
//! More backends of one service may ask for the same port, but another service may not. All such
//! *claims* are therefore kept in one record that is changed by compare-and-swap, so that of two
//! services that race for a port, one loses.

use std::collections::BTreeMap;

use super::{FabricPortsRecord, FabricServicePortRange, ServiceId};
use crate::record::{AttachmentRecord, RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{PortMapping, PortProtocol, TenantName};
use netpipe_store::{Compare, Op, Txn};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FabricPortClaims(pub BTreeMap<(PortProtocol, u16), ServiceId>);

impl FabricPortClaims {
    /// The maximum number of ports published on every host. Each port takes one map element per
    /// backend, in a router on every host.
    pub const MAX_PORTS: usize = 1024;

    pub fn from_published_ports(service: &ServiceId, ports: &[PortMapping]) -> Self {
        let single_ports = |mapping: &PortMapping| {
            let protocol = mapping.protocol;
            mapping.host_ports().map(move |port| (protocol, port))
        };
        let fabric_ports = ports.iter().filter(|mapping| mapping.fabric).flat_map(single_ports);
        Self(fabric_ports.map(|port| (port, service.clone())).collect())
    }

    /// Returns the claims that these attachments request, ignoring attachments that are being
    /// detached. If two services request the same port, the first gets it.
    pub fn port_claims_of_backends<'r>(
        records: impl IntoIterator<Item = &'r AttachmentRecord>,
    ) -> Self {
        let mut claims = Self::default();
        for record in records.into_iter().filter(|record| !record.detaching) {
            if let Some(service) = record.id_of_service_owning_published_ports() {
                claims.merge_claims_for_unclaimed_ports(Self::from_published_ports(
                    &service,
                    &record.publish,
                ));
            }
        }
        claims
    }

    /// Expands a stored record into single claims. The number of claims is capped, because another
    /// program may have written a record of any size.
    pub fn from_record(record: &FabricPortsRecord) -> Self {
        let single_claims = |range: &FabricServicePortRange| {
            let protocol = range.protocol;
            let service = (range.tenant.clone(), range.service.clone());
            let ports = range.ports.clone();
            ports.map(move |port| ((protocol, port), service.clone()))
        };

        let claims = record.ports.iter().flat_map(single_claims);
        Self(claims.take(2 * Self::MAX_PORTS).collect())
    }

    /// Builds the stored record, in which consecutive ports of one service form a single range.
    pub fn to_record(&self) -> FabricPortsRecord {
        let mut ports: Vec<FabricServicePortRange> = Vec::new();
        for (&(protocol, port), (tenant, service)) in &self.0 {
            if let Some(last) = ports.last_mut()
                && last.protocol == protocol
                && last.tenant == *tenant
                && last.service == *service
                && last.ports.end().checked_add(1) == Some(port)
            {
                last.ports = *last.ports.start()..=port;
                continue;
            }

            ports.push(FabricServicePortRange {
                tenant: tenant.clone(),
                service: service.clone(),
                protocol,
                ports: port..=port,
            });
        }

        FabricPortsRecord { version: RECORD_VERSION, ports }
    }

    pub fn merge_claims_for_unclaimed_ports(&mut self, other: Self) {
        for (port, service) in other.0 {
            self.0.entry(port).or_insert(service);
        }
    }

    /// Returns the claims that `other` lacks, or has for a different service.
    #[must_use]
    pub fn difference(mut self, other: &Self) -> Self {
        self.0.retain(|port, service| other.0.get(port) != Some(service));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_tenant(&self, tenant: &TenantName) -> bool {
        self.0.values().any(|(claim_tenant, _)| claim_tenant == tenant)
    }

    pub fn overlaps(&self, publish: &PortMapping) -> bool {
        let (first, last) = publish.host_ports().into_inner();
        let range = (publish.protocol, first)..=(publish.protocol, last);
        self.0.range(range).next().is_some()
    }
}

impl AttachmentRecord {
    /// Returns the tenant and name of the service whose backends share the attachment's published
    /// ports.
    pub fn id_of_service_owning_published_ports(&self) -> Option<ServiceId> {
        self.tenant.clone().zip(self.service_owning_published_ports().cloned())
    }

    pub fn has_fabric_ports(&self) -> bool {
        self.publish.iter().any(|mapping| mapping.fabric)
    }
}

impl Registry<'_> {
    /// Returns the stored port claims, and a comparison that holds while they are unchanged.
    pub fn read_port_claims(&self) -> Result<(FabricPortClaims, Compare)> {
        let key = keys::fabric_ports_key();
        let Some(pair) = self.kv.get(&key)? else {
            return Ok((FabricPortClaims::default(), Compare::key_missing_txn_guard(key)));
        };
        let claims = FabricPortClaims::from_record(&decode(&key, &pair.value)?);
        Ok((claims, Compare::value_equals(key, pair.value)))
    }

    /// Stores `claims`. Returns `false` if the comparison `unchanged` fails, because another
    /// process changed the claims after they were read.
    pub fn replace_port_claims_if_unchanged(
        &self,
        unchanged: Compare,
        claims: &FabricPortClaims,
    ) -> Result<bool> {
        let change = if claims.is_empty() {
            Op::delete(keys::fabric_ports_key())
        } else {
            Op::put(keys::fabric_ports_key(), encode(&claims.to_record())?)
        };
        let txn = Txn::when([unchanged]).then([change]);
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
        let mut claims = parse_claims("api", "fabric:80-81:80-81 fabric:82:9 fabric:83:9/udp 84:9");
        claims.merge_claims_for_unclaimed_ports(parse_claims(
            "web",
            "fabric:82-83:82-83 fabric:65535:1",
        ));

        let record = claims.to_record();
        let ranges = record
            .ports
            .iter()
            .map(|range| format!("{} {:?}/{}", range.service, range.ports, range.protocol));
        assert_eq!(
            Vec::from_iter(ranges).join(", "),
            "api 80..=82/tcp, web 83..=83/tcp, web 65535..=65535/tcp, api 83..=83/udp"
        );
        assert_eq!(FabricPortClaims::from_record(&record), claims);

        assert!(claims.overlaps(&"127.0.0.1:70-80:70-80".parse().unwrap()));
        assert!(!claims.overlaps(&"80:80/udp".parse().unwrap()));
        let missing = parse_claims("web", "fabric:82-83:82-83").difference(&claims);
        assert_eq!(missing, parse_claims("web", "fabric:82:82"));
    }
}
