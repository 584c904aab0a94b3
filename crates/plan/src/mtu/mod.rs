//! Decides the MTU of every link: an attachment's, a tunnel's, a router's, a port's and a bridge's.
//!
//! A bridge takes the MTU of its smallest port unless somebody has set one (`br_mtu_auto_adjust` in
//! net/bridge/br_if.c; `update_mtu_ofproto` in Open vSwitch's ofproto/ofproto.c). So a port is never
//! smaller than its bridge, even if the container or the tunnel behind it carries less.

pub mod routed;
pub mod tunnel;

use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IPV6_MIN_MTU, Mtu, VlanId};

pub const DEFAULT_MTU: u32 = 1500;

/// What limits the MTU of the links on a bridge, NIC or router.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MtuLimits {
    /// The MTU of the NIC or router, or the one that somebody has given the bridge.
    pub uplink: Option<u32>,
    /// The MTUs of the bridge's ports that netpipe has not created.
    pub cards: Vec<u32>,
    pub tunnels: Vec<TunnelMtuLimit>,
    pub bridge: BridgeMtuControl,
}

/// Who determines a bridge's MTU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BridgeMtuControl {
    #[default]
    Netpipe,
    /// Somebody else's bridge, which may follow its ports. The kernel does not report whether it
    /// does.
    ForeignPorts,
    /// Somebody else's bridge, whose MTU differs from its smallest port's, and so is fixed.
    ForeignFixed,
}

/// A tunnel in a bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelMtuLimit {
    pub mtu: u32,
    /// The tunnel's access VLAN.
    pub vlan: Option<VlanId>,
    /// Whether the tunnel's link cannot have a larger MTU than the tunnel carries.
    pub is_rigid: bool,
}

/// The link whose MTU is to be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkNeedingMtu {
    /// The interface of a container or router, with its access VLAN.
    Interface(Option<VlanId>),
    /// A tunnel. The limit's `mtu` is what its path carries without fragments.
    Tunnel { limit: TunnelMtuLimit, can_fragment: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChosenMtus {
    /// The MTU of the interface, or the largest packet that the tunnel is meant to carry.
    pub link: u32,
    /// The MTU of the bridge's port: the host's end of a veth pair, or the tunnel's link.
    pub port: u32,
    pub bridge: u32,
}

impl ChosenMtus {
    /// Returns the port's MTU if it is above the link's, as records store it.
    pub fn least_port_mtu(self) -> Option<u32> {
        (self.port > self.link).then_some(self.port)
    }
}

/// Chooses the MTUs for one link. `requested` never affects the bridge or another link, except that
/// interfaces fit the tunnels that their frames may cross.
pub fn choose_mtus(
    limits: &MtuLimits,
    subject: LinkNeedingMtu,
    requested: Option<u32>,
) -> ChosenMtus {
    let narrowest_card = limits.cards.iter().copied().min();
    let uplink = limits.uplink.or(narrowest_card);
    let is_foreign = limits.bridge != BridgeMtuControl::Netpipe;
    let max_mtu = limits.max_port_mtu().unwrap_or(u32::MAX);

    let new_tunnel = match subject {
        LinkNeedingMtu::Interface(_) => None,
        LinkNeedingMtu::Tunnel { limit, can_fragment } => {
            let mtu = requested.filter(|mtu| can_fragment || *mtu < limit.mtu);
            let mtu = mtu.unwrap_or(limit.mtu).min(max_mtu);
            Some(TunnelMtuLimit { mtu, ..limit })
        }
    };
    let tunnels = || limits.tunnels.iter().chain(&new_tunnel);

    // A bridge with a card may carry the host's own traffic, including that of its tunnels.
    let ignores_tunnels =
        is_foreign || (narrowest_card.is_some() && !tunnels().any(|tunnel| tunnel.is_rigid));
    let lowering_tunnels = tunnels().filter(|_| !ignores_tunnels);
    let bridge = lowering_tunnels.map(|tunnel| tunnel.mtu).chain(uplink).min();
    let bridge = bridge.unwrap_or(DEFAULT_MTU);

    let link = match (subject, new_tunnel) {
        (LinkNeedingMtu::Interface(vlan), _) => {
            let widest_card = limits.cards.iter().copied().max();
            let default = widest_card.map_or(bridge, |card| card.min(bridge));
            let mtu = requested.unwrap_or(default).min(max_mtu);
            mtu.min(limits.lowest_tunnel_mtu_for_vlan(vlan))
        }
        (_, tunnel) => tunnel.map_or(bridge, |tunnel| tunnel.mtu),
    };

    // A port as large as the card shows later that a smaller foreign bridge is fixed.
    let card_floor = narrowest_card.filter(|_| is_foreign).unwrap_or(0);
    let port = match new_tunnel {
        Some(tunnel) if tunnel.is_rigid => link,
        _ => link.max(bridge).max(card_floor),
    };
    ChosenMtus { link, port, bridge }
}

impl MtuLimits {
    /// Returns the limits of an attach point without regard to a bridge's ports.
    pub fn from_attach_point(attach_point: &AttachPoint) -> Self {
        Self { uplink: attach_point.mtu(), ..Self::default() }
    }

    /// Returns the MTU above which a port would raise somebody else's bridge, because no card holds
    /// that bridge down.
    pub fn max_port_mtu(&self) -> Option<u32> {
        let may_rise = self.bridge == BridgeMtuControl::ForeignPorts && self.cards.is_empty();
        self.uplink.filter(|_| may_rise)
    }

    /// Returns the MTUs of an interface without `--mtu` or a VLAN.
    pub fn default_mtus(&self) -> ChosenMtus {
        choose_mtus(self, LinkNeedingMtu::Interface(None), None)
    }

    /// Returns the MTU to request for a link that follows its network's `--mtu`. A bridge would
    /// silently drop what its cards cannot send, and no macvlan can exceed its parent.
    pub fn cap_network_mtu(&self, record: &AttachmentRecord) -> Option<u32> {
        let mtu = record.last_inherited_network_mtu().filter(|_| record.follows_network_mtu())?;
        let parent = self.uplink.filter(|_| record.nic.is_some());
        Some(self.cap_mtu_to_largest_nic_mtu(mtu).min(parent.unwrap_or(u32::MAX)))
    }

    pub fn cap_mtu_to_largest_nic_mtu(&self, mtu: u32) -> u32 {
        let widest_card = self.cards.iter().copied().max();
        widest_card.map_or(mtu, |card| card.min(mtu))
    }

    /// Returns the MTUs of a router's link into a VLAN, whose network may have an MTU. Below the IPv6
    /// minimum, the gateway would lose its IPv6 address.
    pub fn router_link_mtus(&self, network_mtu: Option<Mtu>) -> ChosenMtus {
        let requested = network_mtu.map(|mtu| self.cap_mtu_to_largest_nic_mtu(mtu.0));
        let chosen = choose_mtus(self, LinkNeedingMtu::Interface(None), requested);
        ChosenMtus {
            link: chosen.link.max(IPV6_MIN_MTU),
            port: chosen.port.max(IPV6_MIN_MTU),
            ..chosen
        }
    }

    /// Returns the lowest MTU of the tunnels that the frames of an access VLAN may cross.
    pub fn lowest_tunnel_mtu_for_vlan(&self, vlan: Option<VlanId>) -> u32 {
        let may_cross = |tunnel: &&TunnelMtuLimit| {
            let vlans = vlan.zip(tunnel.vlan);
            vlans.is_none_or(|(vlan, tunnel_vlan)| vlan == tunnel_vlan)
        };
        let tunnels = self.tunnels.iter().filter(may_cross);
        tunnels.map(|tunnel| tunnel.mtu).min().unwrap_or(u32::MAX)
    }

    /// Returns the MTU that a running link should have. It keeps its MTU unless that no longer
    /// fits, and returns to a former one that fits again.
    pub fn choose_mtu_for_running_link(&self, record: &AttachmentRecord) -> u32 {
        let requested = requested_mtu(record);
        let vlan = record.access_vlan();
        let wanted = requested.or(self.cap_network_mtu(record));
        let chosen = choose_mtus(self, LinkNeedingMtu::Interface(vlan), wanted).link;

        // One narrow port, such as a virtual machine's, is no reason to lower every container.
        let widest_card = self.cards.iter().copied().max();
        let is_set_by_others = self.bridge != BridgeMtuControl::Netpipe
            || !record.kind.is_kind_with_veth_end_on_host();
        let uplink = self.uplink.filter(|_| is_set_by_others);
        let exceeds_uplink = widest_card.into_iter().chain(uplink).any(|mtu| record.mtu > mtu);
        if record.mtu > self.lowest_tunnel_mtu_for_vlan(vlan)
            || (requested.is_none() && exceeds_uplink)
        {
            return chosen;
        }
        record.mtu.max(chosen.min(record.asked_mtu.unwrap_or(0)))
    }
}

/// Returns the attachment's `--mtu`. An adopted record does not say whether there was one, so any
/// MTU but the default counts as requested.
pub fn requested_mtu(record: &AttachmentRecord) -> Option<u32> {
    let mtu = record.asked_mtu.unwrap_or(record.mtu);
    let looks_requested = record.mtu != DEFAULT_MTU || record.asked_mtu.is_some();
    record.own_mtu.unwrap_or(looks_requested).then_some(mtu)
}

/// Chooses the MTUs of a link that is about to be created, and writes them into its record.
pub fn set_new_link_mtus_in_record(limits: &MtuLimits, record: &mut AttachmentRecord) {
    let requested = requested_mtu(record);
    let inherited = limits.cap_network_mtu(record);
    let chosen = choose_mtus(
        limits,
        LinkNeedingMtu::Interface(record.access_vlan()),
        requested.or(inherited),
    );
    if chosen.link != record.mtu {
        record.own_mtu = Some(requested.is_some());
    }
    let wanted = requested.or(inherited.and(record.last_inherited_network_mtu()));
    record.asked_mtu = wanted.filter(|mtu| *mtu > chosen.link);
    record.mtu = chosen.link;
    record.least_port_mtu =
        chosen.least_port_mtu().filter(|_| record.kind.is_kind_with_veth_end_on_host());
}

/// Returns the record of a running link with the MTU `mtu`, and a port that suits the bridge. The
/// original MTU is remembered for as long as the link is below it.
pub fn record_with_new_mtu(
    limits: &MtuLimits,
    record: &AttachmentRecord,
    mtu: u32,
) -> AttachmentRecord {
    let port = choose_mtus(limits, LinkNeedingMtu::Interface(record.access_vlan()), Some(mtu)).port;
    let original_mtu = record.asked_mtu.unwrap_or(record.mtu);
    AttachmentRecord {
        mtu,
        asked_mtu: (original_mtu > mtu).then_some(original_mtu),
        least_port_mtu: (port > mtu && record.kind.is_kind_with_veth_end_on_host()).then_some(port),
        ..record.clone()
    }
}

#[cfg(test)]
mod tests {
    use netpipe_fuzz::{ValueGenerator, fuzz_generated};

    use super::*;

    const SIZES: [u32; 8] = [1200, 1300, 1400, 1450, 1454, 1500, 8950, 9000];

    fn gen_size(values: &mut ValueGenerator<'_>) -> u32 {
        values.pick_one(&SIZES)
    }

    fn gen_vlan(values: &mut ValueGenerator<'_>) -> Option<VlanId> {
        values.pick_one(&[None, VlanId::new(10), VlanId::new(20)])
    }

    fn gen_tunnel(values: &mut ValueGenerator<'_>) -> TunnelMtuLimit {
        TunnelMtuLimit {
            mtu: gen_size(values),
            vlan: gen_vlan(values),
            is_rigid: values.gen_below(8) == 7,
        }
    }

    fn gen_limits(values: &mut ValueGenerator<'_>) -> MtuLimits {
        use BridgeMtuControl::{ForeignFixed, ForeignPorts, Netpipe};
        let bridge = values.pick_one(&[Netpipe, ForeignPorts, ForeignFixed]);
        let cards: Vec<_> = (0..values.gen_below(3)).map(|_| gen_size(values)).collect();
        let is_set = match bridge {
            Netpipe => values.gen_bool(),
            ForeignPorts => cards.is_empty(),
            ForeignFixed => true,
        };
        MtuLimits {
            uplink: is_set.then(|| gen_size(values)),
            tunnels: (0..values.gen_below(3)).map(|_| gen_tunnel(values)).collect(),
            cards,
            bridge,
        }
    }

    #[test]
    fn a_networks_mtu_is_stable_fits_the_bridge_and_yields_to_the_links_own() {
        let sample: AttachmentRecord = serde_json::from_str(
            r#"{"version":1,"host":"h","target":"netns:web","ifname":"eth1","state":"active",
            "boot_id":"b","netns_cookie":1,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:02",
            "mtu":1500}"#,
        )
        .unwrap();
        fuzz_generated(2000, &|values| {
            let limits = gen_limits(values);
            let (own_mtu, network_mtu) = (values.gen_option(gen_size), gen_size(values));
            let mut alone = sample.clone();
            (alone.mtu, alone.own_mtu) = (own_mtu.unwrap_or(DEFAULT_MTU), Some(own_mtu.is_some()));
            let mut member = alone.clone();
            member.inherited.get_or_insert_default().settings.mtu = Some(Mtu(network_mtu));
            set_new_link_mtus_in_record(&limits, &mut alone);
            set_new_link_mtus_in_record(&limits, &mut member);

            assert_eq!(member.own_mtu, alone.own_mtu);
            assert_eq!(limits.choose_mtu_for_running_link(&member), member.mtu);
            assert!(member.port_mtu() >= limits.default_mtus().bridge);
            if own_mtu.is_some() {
                assert_eq!(member.mtu, alone.mtu);
            } else {
                assert!(member.mtu <= limits.cap_mtu_to_largest_nic_mtu(network_mtu));
                assert!(member.mtu >= alone.mtu.min(network_mtu));
            }
        });
    }

    #[test]
    fn an_interface_fits_its_tunnels_and_its_option_concerns_only_itself() {
        fuzz_generated(2000, &|values| {
            let limits = gen_limits(values);
            let vlan = gen_vlan(values);
            let requested = values.gen_option(gen_size);
            let chosen = choose_mtus(&limits, LinkNeedingMtu::Interface(vlan), requested);

            assert_eq!(chosen.bridge, limits.default_mtus().bridge);
            assert!(chosen.port >= chosen.link.max(chosen.bridge));
            for tunnel in &limits.tunnels {
                let is_apart = vlan.is_some() && tunnel.vlan.is_some() && vlan != tunnel.vlan;
                assert!(is_apart || chosen.link <= tunnel.mtu);
            }
            match requested {
                Some(mtu) if mtu <= limits.default_mtus().link => assert_eq!(chosen.link, mtu),
                Some(mtu) => assert!(chosen.link <= mtu),
                None => {
                    assert!(chosen.link <= chosen.bridge);
                    assert!(limits.cards.iter().max().is_none_or(|card| chosen.link <= *card));
                }
            }
        });
    }

    #[test]
    fn no_port_resizes_a_foreign_bridge_or_one_with_a_card() {
        fuzz_generated(2000, &|values| {
            let mut limits = gen_limits(values);
            limits.tunnels.retain(|tunnel| !tunnel.is_rigid);
            let tunnel = LinkNeedingMtu::Tunnel {
                limit: TunnelMtuLimit { is_rigid: false, ..gen_tunnel(values) },
                can_fragment: values.gen_bool(),
            };
            let interface = LinkNeedingMtu::Interface(gen_vlan(values));
            let subject = values.pick_one(&[tunnel, interface]);
            let chosen = choose_mtus(&limits, subject, values.gen_option(gen_size));

            let narrowest_card = limits.cards.iter().copied().min();
            let before = limits.uplink.or(narrowest_card);
            if limits.bridge != BridgeMtuControl::Netpipe || narrowest_card.is_some() {
                assert_eq!(Some(chosen.bridge), before);
            }
            // The kernel's rule for a bridge that follows its ports.
            if limits.bridge == BridgeMtuControl::ForeignPorts {
                let after = narrowest_card.into_iter().chain([chosen.port]).min();
                assert_eq!(after, before);
            }
        });
    }

    #[test]
    fn a_gre_trunk_beside_the_hosts_card_lowers_only_the_containers() {
        let limit = TunnelMtuLimit { mtu: 1454, vlan: None, is_rigid: false };
        let mut limits =
            MtuLimits { cards: vec![1500], tunnels: vec![limit], ..MtuLimits::default() };
        let mtus = |link, port, bridge| ChosenMtus { link, port, bridge };
        assert_eq!(limits.default_mtus(), mtus(1454, 1500, 1500));

        limits.cards.clear();
        assert_eq!(limits.default_mtus(), mtus(1454, 1454, 1454));
    }
}
