//! Generates the steps from a seed.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::model::Layer2Model;
use super::step::HostAction::{self, *};
use super::step::{
    CONTAINERS_PER_HOST, DEFAULT_VLAN, HOST_COUNT, HostStep, PortName, TENANT_VLANS, Tagging,
    TunnelParams,
};

const STEPS: usize = 36;

struct StepChooser {
    random: Rng,
    model: Layer2Model,
    /// Each tunnel, with the hosts that it is to join.
    tunnels: Vec<(TunnelParams, Vec<usize>)>,
}

/// Which hosts have Open vSwitch, and the steps.
pub fn generate_random_steps(seed: u64) -> ([bool; HOST_COUNT], Vec<HostStep>) {
    let mut random = Rng::with_seed(seed);
    let ovs = [(); HOST_COUNT].map(|()| seed.is_multiple_of(2) && random.bool());
    let (model, tunnels) = (Layer2Model::new(ovs), Vec::new());
    let mut chooser = StepChooser { random, model, tunnels };
    // Unrelated commands would hardly ever join two hosts. So they come in groups, which overlap.
    let (mut steps, mut waiting) = (Vec::new(), Vec::new());
    while steps.len() < STEPS || !waiting.is_empty() {
        while steps.len() < STEPS && waiting.len() < 4 {
            waiting.extend(chooser.group());
        }
        let step = waiting.swap_remove(chooser.random.usize(..waiting.len()));
        if chooser.model.try_apply_step(&step) {
            steps.push(step);
        }
    }
    steps.extend(on(0..HOST_COUNT, |_| Reboot));
    steps.extend(on(0..HOST_COUNT, |_| chooser.damage()));
    steps.extend(on(0..HOST_COUNT, |_| Rebuild));
    (ovs, steps)
}

fn on(
    hosts: impl IntoIterator<Item = usize>,
    mut action: impl FnMut(usize) -> HostAction,
) -> Vec<HostStep> {
    let step = |host| HostStep { host, action: action(host) };
    hosts.into_iter().map(step).collect()
}

impl StepChooser {
    fn group(&mut self) -> Vec<HostStep> {
        let (host, nth) =
            (self.random.usize(..HOST_COUNT), self.random.usize(..CONTAINERS_PER_HOST));
        let action = match self.random.u8(..40) {
            0..5 => {
                let tagging = self.tagging(6, 1);
                return on(0..HOST_COUNT, |_| Attach(nth, tagging.clone()));
            }
            5..10 => return self.new_tunnel(),
            10..22 => return self.change_tunnel(),
            22..24 => Detach(nth),
            24..27 => BridgeAdd { filtering: self.random.bool(), nic: self.random.bool() },
            27 => BridgeDel,
            28..30 => NicAdd,
            30 => NicDel,
            31..34 => VlanAdd(PortName::Nic, self.vlans()),
            34 => VlanDel(PortName::Nic, self.any_vlan()),
            35 => Native(self.tenant()),
            36 => Reboot,
            37 => Rebuild,
            _ => self.damage(),
        };
        vec![HostStep { host, action }]
    }

    fn new_tunnel(&mut self) -> Vec<HostStep> {
        let kind = self.one_of(&["gretap", "gretap", "gretap", "vxlan", "vxlan", "geneve"]);
        let mut hosts = Vec::from_iter(0..HOST_COUNT);
        self.random.shuffle(&mut hosts);
        if self.random.bool() {
            hosts.pop();
        }
        let over_ipv6 = self.random.u8(..3) == 0;
        // VXLAN and Geneve answer a larger packet with "fragmentation needed".
        let can_fragment = kind == "gretap" && !over_ipv6;
        let mtu = self.one_of(&[None, None, None, Some(1400), can_fragment.then_some(1500)]);
        let design = TunnelParams {
            id: self.tunnels.len() + 1,
            kind,
            over_ipv6,
            tagging: self.tagging(2, 3),
            mtu: mtu.filter(|_| !hosts.iter().any(|host| self.model.0[*host].ovs)),
        };
        let steps = on(hosts.clone(), |host| self.end(&design, &hosts, host));
        let mut trial = self.model.clone();
        if !steps.iter().all(|step| trial.try_apply_step(step)) {
            return Vec::new();
        }
        self.tunnels.push((design, hosts));
        steps
    }

    /// One end of a tunnel, which may get its second remote later.
    fn end(&mut self, design: &TunnelParams, hosts: &[usize], host: usize) -> HostAction {
        let is_whole = self.random.u8(..4) > 0;
        let others = hosts.iter().copied().filter(|other| *other != host);
        TunnelAdd(design.clone(), others.take(if is_whole { 2 } else { 1 }).collect())
    }

    fn change_tunnel(&mut self) -> Vec<HostStep> {
        let Some((design, mut hosts)) = self.random.choice(&self.tunnels).cloned() else {
            return Vec::new();
        };
        let ends = on(hosts.clone(), |host| self.end(&design, &hosts, host));
        self.random.shuffle(&mut hosts);
        let (port, vlans, vlan) = (PortName::Tunnel(design.id), self.vlans(), self.any_vlan());
        let some = hosts[..self.random.usize(1..=hosts.len())].to_vec();
        match self.random.u8(..13) {
            0..4 => on(hosts, |_| VlanAdd(port, vlans.clone())),
            4..6 => on(some, |_| VlanDel(port, vlan)),
            6 => on(some, |_| TunnelDel(design.id)),
            7 => ends,
            8 => on(hosts.split_off(1), |_| PeerDel(design.clone(), hosts[0])),
            _ => on(hosts.split_off(1), |_| PeerAdd(design.clone(), hosts[0])),
        }
    }

    /// The numbers are weights, beside 2 for no VLAN.
    fn tagging(&mut self, access: u8, trunk: u8) -> Tagging {
        match self.random.u8(..access + trunk + 2) {
            drawn if drawn < access => Tagging::Access(self.tenant()),
            drawn if drawn < access + trunk => Tagging::Trunk(self.vlans()),
            _ => Tagging::Plain,
        }
    }

    fn damage(&mut self) -> HostAction {
        Damage(self.random.usize(..1000), self.random.usize(..1000))
    }

    fn tenant(&mut self) -> u16 {
        TENANT_VLANS[self.one_of(&[0, 0, 0, 1, 1, 2])]
    }

    fn any_vlan(&mut self) -> u16 {
        let tenant = self.tenant();
        self.one_of(&[tenant, DEFAULT_VLAN])
    }

    fn vlans(&mut self) -> BTreeSet<u16> {
        [self.tenant(), self.tenant()].into()
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.usize(..all.len())]
    }
}
