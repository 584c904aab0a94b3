//! Finds the optional kernel features that this host uses, so that `netpipe doctor` can hide
//! warnings about all other features.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{FabricTransport, LinkKind};
use netpipe_sys::feature_probe::{KernelLinkFeature, QdiscKind};
use netpipe_tenants::lookup;

#[derive(Debug, Default)]
pub struct UsedKernelFeatures {
    attachments: Vec<AttachmentRecord>,
    /// The kernel link kinds of this host's tunnels, including the fabric's.
    tunnels: Vec<&'static str>,
    has_vlan_network: bool,
    has_tenant_with_rate: bool,
    pub has_tenants: bool,
}

impl UsedKernelFeatures {
    pub fn read(ctx: &Context) -> Result<Self> {
        let registry = ctx.registry()?;
        let managed_networks = lookup::read_managed_networks(ctx)?;
        // A tunnel in Open vSwitch is not one of the kernel's own tunnel links.
        let tunnels = registry.tunnels()?.into_iter().filter(|tunnel| !tunnel.ovs);
        // In a fabric, the tunnels between the hosts count too. They are VXLAN even with WireGuard,
        // which then carries the VXLAN packets.
        let fabric_kind =
            ctx.local_fabric_overlay_config().map(|overlay| match overlay.transport {
                FabricTransport::Gre => KernelLinkFeature::Gretap.link_kind(),
                _ => KernelLinkFeature::Vxlan.link_kind(),
            });
        let tunnels = tunnels.map(|tunnel| tunnel.encap.link_kind());

        Ok(Self {
            attachments: registry.attachments()?.records,
            tunnels: tunnels.chain(fabric_kind).collect(),
            has_vlan_network: managed_networks.networks.values().any(|spec| spec.vlan.is_some()),
            has_tenant_with_rate: !managed_networks.rates.is_empty(),
            has_tenants: !managed_networks.tenants.is_empty(),
        })
    }

    pub fn uses_link_kind(&self, feature: KernelLinkFeature) -> bool {
        let any_attachment =
            |uses: fn(&AttachmentRecord) -> bool| self.attachments.iter().any(uses);
        match feature {
            KernelLinkFeature::Veth | KernelLinkFeature::Bridge => true,
            KernelLinkFeature::VlanFiltering => {
                self.has_vlan_network
                    || any_attachment(|record| {
                        record.kind == LinkKind::Bridge && record.vlan.is_some()
                    })
            }
            KernelLinkFeature::Vlan => {
                any_attachment(|record| record.nic.is_some() && record.vlan.is_some())
            }
            KernelLinkFeature::ServiceVlan => {
                any_attachment(|record| record.nic.as_ref().is_some_and(|nic| nic.svlan.is_some()))
            }
            KernelLinkFeature::Macvlan | KernelLinkFeature::Ipvlan | KernelLinkFeature::Dummy => {
                let mut kinds = self.attachments.iter().map(|record| record.kind.as_str());
                kinds.any(|kind| kind == feature.link_kind())
            }
            KernelLinkFeature::Gre
            | KernelLinkFeature::Gretap
            | KernelLinkFeature::Ip6gretap
            | KernelLinkFeature::Vxlan
            | KernelLinkFeature::Geneve => self.tunnels.contains(&feature.link_kind()),
        }
    }

    pub fn uses_qdisc(&self, discipline: QdiscKind) -> bool {
        if matches!(discipline, QdiscKind::Tbf) && self.has_tenant_with_rate {
            return true;
        }
        let mut shapes = self.attachments.iter().filter_map(|record| record.shape.as_ref());
        shapes.any(|shape| match discipline {
            QdiscKind::Tbf => shape.rate.is_some(),
            QdiscKind::Netem => shape.needs_netem(),
        })
    }
}
