//! The optional features of the kernel that this host's records use. The lack of any other does not matter here.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Transport};
use netpipe_sys::probe::{Discipline, Feature};
use netpipe_tenants::lookup;

#[derive(Debug, Default)]
pub struct Used {
    attachments: Vec<AttachmentRecord>,
    /// The kinds of the tunnels' links.
    tunnels: Vec<&'static str>,
    has_vlan_network: bool,
    pub has_tenants: bool,
}

impl Used {
    pub fn read(ctx: &Context) -> Result<Self> {
        let (registry, served) = (ctx.registry()?, lookup::networks(ctx)?);
        let tunnels = registry.tunnels()?.into_iter().filter(|it| !it.ovs);
        let of_fabric = ctx.overlay().map(|overlay| match overlay.transport {
            Transport::Gre => Feature::Gretap.kind(),
            _ => Feature::Vxlan.kind(),
        });
        let tunnels = tunnels.map(|tunnel| tunnel.encap.link_kind());
        Ok(Self {
            attachments: registry.attachments()?.records,
            tunnels: tunnels.chain(of_fabric).collect(),
            has_vlan_network: served.networks.values().any(|spec| spec.vlan.is_some()),
            has_tenants: !served.tenants.is_empty(),
        })
    }

    pub fn link(&self, feature: Feature) -> bool {
        let any = |uses: fn(&AttachmentRecord) -> bool| self.attachments.iter().any(uses);
        match feature {
            Feature::Veth | Feature::Bridge => true,
            Feature::VlanFiltering => {
                self.has_vlan_network || any(|it| it.kind == LinkKind::Bridge && it.vlan.is_some())
            }
            Feature::Vlan => any(|it| it.nic.is_some() && it.vlan.is_some()),
            Feature::ServiceVlan => any(|it| it.nic.as_ref().is_some_and(|it| it.svlan.is_some())),
            Feature::Macvlan | Feature::Ipvlan | Feature::Dummy => {
                let mut kinds = self.attachments.iter().map(|it| it.kind.word());
                kinds.any(|kind| kind == feature.kind())
            }
            Feature::Gre
            | Feature::Gretap
            | Feature::Ip6gretap
            | Feature::Vxlan
            | Feature::Geneve => self.tunnels.contains(&feature.kind()),
        }
    }

    pub fn discipline(&self, discipline: Discipline) -> bool {
        let mut shapes = self.attachments.iter().filter_map(|it| it.shape.as_ref());
        shapes.any(|shape| match discipline {
            Discipline::Tbf => shape.rate.is_some(),
            Discipline::Netem => shape.disturbs(),
        })
    }
}
