//! An index of this host's attachments. Their records tell `netpipe stats` each interface's bridge,
//! VLAN and network, and the published ports that the engine does not know about.

use std::collections::HashMap;

use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortMapping, Target};

/// This host's attachment records, indexed by target and interface name.
#[derive(Debug, Default)]
pub(super) struct AttachmentsByTarget {
    records: HashMap<String, HashMap<String, AttachmentRecord>>,
    /// The distinct targets that have an attachment.
    pub targets: Vec<Target>,
    /// The recorded containers by their ids.
    pub containers: HashMap<String, Target>,
}

impl AttachmentsByTarget {
    /// Reads this host's attachment records. A failure is only a warning, because usage can be
    /// reported without the records.
    pub fn read(ctx: &Context) -> Self {
        let listing = ctx.registry().and_then(|registry| registry.attachments());
        let records = match listing {
            Ok(listing) => listing.records,
            Err(error) => {
                ctx.warn(error.to_string());
                Vec::new()
            }
        };
        let mut attachments = Self::default();
        for record in records {
            attachments.add(record);
        }
        attachments
    }

    fn add(&mut self, record: AttachmentRecord) {
        let target = record.owner.target.to_string();
        if !self.records.contains_key(&target) {
            self.targets.push(record.owner.target.clone());
        }
        if let Some(id) = &record.container {
            self.containers.insert(id.clone(), record.owner.target.clone());
        }
        self.records.entry(target).or_default().insert(record.owner.ifname.to_string(), record);
    }

    pub fn is_attached_to_engine_network(&self, target: &str, network: &str) -> bool {
        self.records
            .get(target)
            .into_iter()
            .flatten()
            .filter_map(|(_, record)| record.engine_network.as_ref()?.engine_and_name())
            .any(|(_, name)| name == network)
    }

    /// Returns the ports that the engine lists for a target, followed by the additional ports that
    /// netpipe publishes.
    pub fn merge_published_ports(&self, target: &str, mut listed: Vec<String>) -> Vec<String> {
        let mut published: Vec<&PortMapping> = self
            .records
            .get(target)
            .into_iter()
            .flatten()
            .flat_map(|(_, record)| &record.publish)
            .collect();
        // Skip the ports that the engine already lists, such as `0.0.0.0:8080->80/tcp`.
        published.retain(|mapping| {
            let suffix =
                format!(":{}->{}/{}", mapping.host_port, mapping.container_port, mapping.protocol);
            !listed.iter().any(|text| text.ends_with(&suffix))
        });
        published.sort_by_key(|mapping| mapping.host_port);

        // Rewrite netpipe's `HOST_PORT:PORT` in the engine's style, `HOST_PORT->PORT`.
        listed.extend(published.iter().filter_map(|mapping| {
            let text = mapping.to_string();
            let (host, port) = text.rsplit_once(':')?;
            Some(format!("{host}->{port}"))
        }));
        listed
    }

    pub fn find_attachment(&self, target: &str, ifname: &str) -> Option<&AttachmentRecord> {
        self.records.get(target)?.get(ifname)
    }
}
