//! The ports on every host, one by one, and their record.

use std::collections::BTreeMap;

use super::{FabricPort, FabricPorts, ServiceId};
use crate::record::{AttachmentRecord, VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{Protocol, Publish, TenantName};
use netpipe_store::{Compare, Op, Txn};

/// The service of each port that every host opens.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims(pub BTreeMap<(Protocol, u16), ServiceId>);

impl Claims {
    /// The most ports of a fabric. Each of them is an element for each backend, in a router on every host.
    pub const MOST: usize = 1024;

    /// Those of these ports that are for every host.
    pub fn of_ports(service: &ServiceId, ports: &[Publish]) -> Self {
        let each = |one: &Publish| {
            let protocol = one.protocol;
            one.host_ports().map(move |port| (protocol, port))
        };
        let all = ports.iter().filter(|one| one.fabric).flat_map(each);
        Self(all.map(|port| (port, service.clone())).collect())
    }

    /// The ports that these attachments ask for. Of two services with one port, the first has it.
    pub fn of_backends<'r>(records: impl IntoIterator<Item = &'r AttachmentRecord>) -> Self {
        let mut all = Self::default();
        for record in records.into_iter().filter(|record| !record.detaching) {
            if let Some(service) = record.sharer() {
                all.fill(Self::of_ports(&service, &record.publish));
            }
        }
        all
    }

    /// A record that something else has written may have any size, so its entries count only up to a bound.
    pub fn of_record(record: &FabricPorts) -> Self {
        let each = |one: &FabricPort| {
            let (protocol, service) = (one.protocol, (one.tenant.clone(), one.service.clone()));
            let ports = one.ports.clone();
            ports.map(move |port| ((protocol, port), service.clone()))
        };
        let all = record.ports.iter().flat_map(each);
        Self(all.take(2 * Self::MOST).collect())
    }

    pub fn record(&self) -> FabricPorts {
        let mut ports: Vec<FabricPort> = Vec::new();
        for (&(protocol, port), (tenant, service)) in &self.0 {
            let goes_on = |last: &&mut FabricPort| {
                (last.protocol, &last.tenant, &last.service) == (protocol, tenant, service)
                    && last.ports.end().checked_add(1) == Some(port)
            };
            match ports.last_mut().filter(goes_on) {
                Some(last) => last.ports = *last.ports.start()..=port,
                None => ports.push(FabricPort {
                    tenant: tenant.clone(),
                    service: service.clone(),
                    protocol,
                    ports: port..=port,
                }),
            }
        }
        let version = VERSION;
        FabricPorts { version, ports }
    }

    /// Adds those of the other ports that are free.
    pub fn fill(&mut self, other: Self) {
        for (port, service) in other.0 {
            self.0.entry(port).or_insert(service);
        }
    }

    /// Those that `other` lacks, or has for another service.
    #[must_use]
    pub fn without(mut self, other: &Self) -> Self {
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
    pub fn meets(&self, publish: &Publish) -> bool {
        let (first, last) = publish.host_ports().into_inner();
        let range = (publish.protocol, first)..=(publish.protocol, last);
        self.0.range(range).next().is_some()
    }
}

impl AttachmentRecord {
    /// The service whose backends share its published ports, with the tenant.
    pub fn sharer(&self) -> Option<ServiceId> {
        self.tenant.clone().zip(self.service_of_ports().cloned())
    }

    pub fn has_fabric_ports(&self) -> bool {
        self.publish.iter().any(|one| one.fabric)
    }
}

impl Registry<'_> {
    /// The ports on every host, and the condition that they are still the same.
    pub fn claims(&self) -> Result<(Claims, Compare)> {
        let key = keys::fabric_ports();
        let Some(pair) = self.kv.get(&key)? else {
            return Ok((Claims::default(), Compare::missing(key)));
        };
        let claims = Claims::of_record(&decode(&key, &pair.value)?);
        Ok((claims, Compare::value(key, pair.value)))
    }

    /// Returns false if another process has changed them since they were read.
    pub fn replace_claims(&self, as_read: Compare, claims: &Claims) -> Result<bool> {
        let change = match claims.is_empty() {
            true => Op::delete(keys::fabric_ports()),
            false => Op::put(keys::fabric_ports(), encode(&claims.record())?),
        };
        let txn = Txn::when([as_read]).then([change]);
        Ok(self.kv.txn(&txn)?.succeeded)
    }
}

#[cfg(test)]
mod tests {
    use super::Claims;

    fn claims(service: &str, ports: &str) -> Claims {
        let service = ("acme".parse().unwrap(), service.parse().unwrap());
        let ports = Vec::from_iter(ports.split(' ').map(|text| text.parse().unwrap()));
        Claims::of_ports(&service, &ports)
    }

    #[test]
    fn the_record_joins_consecutive_ports_of_one_service() {
        let mut all = claims("api", "fabric:80-81:80-81 fabric:82:9 fabric:83:9/udp 84:9");
        all.fill(claims("web", "fabric:82-83:82-83 fabric:65535:1"));
        let record = all.record();
        let shown = record.ports.iter();
        let shown = shown.map(|it| format!("{} {:?}/{}", it.service, it.ports, it.protocol));
        assert_eq!(
            Vec::from_iter(shown).join(", "),
            "api 80..=82/tcp, web 83..=83/tcp, web 65535..=65535/tcp, api 83..=83/udp"
        );
        assert_eq!(Claims::of_record(&record), all);
        assert!(all.meets(&"127.0.0.1:70-80:70-80".parse().unwrap()));
        assert!(!all.meets(&"80:80/udp".parse().unwrap()));
        let missing = claims("web", "fabric:82-83:82-83").without(&all);
        assert_eq!(missing, claims("web", "fabric:82:82"));
    }
}
