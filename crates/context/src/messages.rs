//! Helpers for what the user reads: the prefix of an error, and descriptions of planned steps.

use netpipe_base::{NsenterPrefix, Result};
pub use netpipe_exec::mtu_pin::with_mtu_pin_steps_for_dry_run;
use netpipe_plan::{HostIpConfigStep, OvsStep, Step, TunnelStep, VlanStep};

pub fn with_error_context<T>(error_prefix: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    work().map_err(|error| error.with_prefix(error_prefix))
}

pub fn steps_to_shell_commands(steps: &[Step], enter: &NsenterPrefix) -> Vec<String> {
    with_mtu_pin_steps_for_dry_run(steps)
        .iter()
        .map(|step| step.to_shell_command_in_plan(steps, enter))
        .collect()
}

pub fn plan_to_shell_commands(
    error_prefix: &str,
    plan: impl FnOnce() -> Result<Vec<Step>>,
) -> Result<Vec<String>> {
    with_error_context(error_prefix, || Ok(steps_to_shell_commands(&plan()?, NsenterPrefix::NONE)))
}

/// Describes the difference between the kernel and a record that a repair step would fix.
pub fn describe_drift_fixed_by_step(step: &Step) -> String {
    match step {
        Step::AddBridge { name, .. } => format!("bridge `{name}` is missing"),
        Step::SetMaster { name, master: Some(master), .. } => {
            format!("`{name}` is not a port of `{master}`")
        }
        Step::SetMtu { mtu, before, .. } => format!("its MTU is {before}, not {mtu}"),
        Step::SetUp { name, .. } => format!("`{name}` is down"),
        Step::AddAddress { ip, .. } => format!("address {ip} is missing"),
        Step::Lan(HostIpConfigStep::AddRoute { route, .. }) => {
            format!("route `{route}` is missing")
        }
        Step::SetStp { name, .. } => format!("`{name}` has STP off"),
        Step::SetAlias { name, .. } | Step::AdoptBridge { name, .. } => {
            format!("`{name}` has lost its netpipe alias")
        }
        Step::Vlan(VlanStep::SetFiltering { bridge, .. }) => {
            format!("bridge `{bridge}` has VLAN filtering off")
        }
        Step::Vlan(VlanStep::SetPortVlans { port, desired, before, .. }) => match desired.pvid {
            Some(id) if desired.all_vlans() == [id].into_iter().collect() => {
                format!("port `{port}` is not in VLAN {id} alone")
            }
            _ => format!("the VLANs of port `{port}` are ({before}), not ({desired})"),
        },
        Step::SetFlag { name, flag, .. } => format!("`{name}` has lost its flag `{flag}`"),
        Step::Ovs(OvsStep::AddPort { port, .. }) => {
            format!("`{}` is not a port of `{}`", port.name, port.bridge)
        }
        Step::Tunnel(TunnelStep::Mark { name, .. }) => {
            format!("`{name}` has lost its netpipe alias")
        }
        Step::Tunnel(TunnelStep::BridgeMtu { bridge, mtu, before, .. }) => {
            format!("the MTU of bridge `{bridge}` is {before}, the tunnel's {mtu}")
        }
        Step::Tunnel(TunnelStep::SetFragments { name, on: true, .. }) => {
            format!("`{name}` does not fragment large packets")
        }
        Step::Tunnel(TunnelStep::AddRoute { to, .. }) => format!("the route to {to} is missing"),
        Step::Tunnel(TunnelStep::AddPeer { host, .. }) => format!("peer {host} is missing"),
        other => format!("`{}` was not done", other.to_shell_command(NsenterPrefix::NONE)),
    }
}
