//! Steps for a veth pair that joins the target directly to a second one, the *peer*. `InPeer` runs
//! an ordinary step there, which saves having a second variant of every step.

use crate::step::Step;
use crate::step::shell_command::format_command_in_target_netns;
use netpipe_base::{NsenterPrefix, command};
use netpipe_spec::{IfName, Mac};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetToTargetVeth {
    pub ifname: IfName,
    /// The MAC of the end in the first target. netpipe recognises the link by it until the alias is
    /// set.
    pub mac: Mac,
    pub peer_ifname: IfName,
    pub peer_mac: Mac,
    pub mtu: u32,
    /// The command prefix that runs a program in the peer target, for the commands shown to users.
    pub enter: NsenterPrefix,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VethStep {
    /// Creates the veth pair with both ends down, in one message.
    Add(TargetToTargetVeth),
    /// Runs a target-side step in the peer target instead.
    InPeer { enter: NsenterPrefix, step: Box<Step> },
    /// Waits until the peer's end has a carrier. The kernel reports the carrier a moment after the
    /// target's end comes up (net/core/link_watch.c). Until then, the peer's end has no routes for
    /// its IPv6 addresses.
    AwaitCarrier { enter: NsenterPrefix, ifname: IfName },
}

impl VethStep {
    pub fn inverse(&self) -> Option<Step> {
        Some(match self.clone() {
            Self::Add(pair) => Step::DelLink {
                side: crate::NetnsSide::Target,
                name: pair.ifname,
                mac: Some(pair.mac),
                mark: None,
            },
            Self::InPeer { enter, step } => wrap_step_for_peer_netns(&enter, step.inverse()?),
            Self::AwaitCarrier { .. } => return None,
        })
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::Add(pair) => {
                let TargetToTargetVeth {
                    ifname,
                    mac,
                    peer_ifname,
                    peer_mac,
                    mtu,
                    enter: enter_peer,
                } = pair;
                let netns = enter_peer.netns_path();
                let queues = "numtxqueues 1 numrxqueues 1";
                let command = command!("ip link add", ifname, "address", mac, "mtu", mtu)
                    .literal(queues)
                    .words(command!("type veth peer name", peer_ifname))
                    .words(command!("address", peer_mac, "mtu", mtu))
                    .literal(queues)
                    .words(command!("netns", ..netns));
                format_command_in_target_netns(enter, &command)
            }
            Self::InPeer { enter, step } => step.to_shell_command(enter),
            Self::AwaitCarrier { enter, ifname } => {
                let command =
                    format_command_in_target_netns(enter, &command!("ip link show dev", ifname));
                format!("# wait for LOWER_UP: {command}")
            }
        }
    }
}

pub fn wrap_step_for_peer_netns(enter: &NsenterPrefix, step: Step) -> Step {
    Step::Veth(VethStep::InPeer { enter: enter.clone(), step: Box::new(step) })
}
