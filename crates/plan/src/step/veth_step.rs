//! Changes to a veth pair between two targets.

use crate::step::Step;
use crate::step::shell_command::netns_path_from_nsenter;
use netpipe_spec::{IfName, Mac};

/// A veth pair with an end in each of two targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetToTargetVeth {
    pub ifname: IfName,
    /// The near end's MAC: with the alias not set yet, it proves whose link this is.
    pub mac: Mac,
    pub peer_ifname: IfName,
    pub peer_mac: Mac,
    pub mtu: u32,
    /// The command prefix that runs a program in the other target, for users.
    pub enter: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VethStep {
    /// Makes the pair, both ends down: one message.
    Add(TargetToTargetVeth),
    /// A step of the target that happens in the other one.
    Far {
        /// The command prefix that runs a program there, for users.
        enter: String,
        step: Box<Step>,
    },
    /// Waits until the far end has its carrier: it was up before the near end was, and the
    /// kernel tells it a moment later (net/core/link_watch.c). Before that, it has no routes
    /// to its IPv6 addresses.
    AwaitCarrier {
        /// The command prefix that runs a program there, for users.
        enter: String,
        ifname: IfName,
    },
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
            Self::Far { enter, step } => step_in_peer_netns(&enter, step.inverse()?),
            Self::AwaitCarrier { .. } => return None,
        })
    }

    /// The equal command. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::Add(pair) => {
                let TargetToTargetVeth {
                    ifname,
                    mac,
                    peer_ifname,
                    peer_mac,
                    mtu,
                    enter: far,
                } = pair;
                let netns = netns_path_from_nsenter(far);
                format!(
                    "{enter} ip link add {ifname} address {mac} mtu {mtu} numtxqueues 1 \
                     numrxqueues 1 type veth peer name {peer_ifname} address {peer_mac} mtu {mtu} \
                     numtxqueues 1 numrxqueues 1 netns {netns}"
                )
            }
            Self::Far { enter, step } => step.to_shell_command(enter),
            Self::AwaitCarrier { enter, ifname } => {
                format!("# wait for LOWER_UP: {enter} ip link show dev {ifname}")
            }
        }
    }
}

/// A step of the target, to be done in the other one.
pub fn step_in_peer_netns(enter: &str, step: Step) -> Step {
    Step::Veth(VethStep::Far {
        enter: enter.to_owned(),
        step: Box::new(step),
    })
}
