//! Checks whether a host could enter an existing or a planned fabric, before `netpipe fabric add`
//! has installed anything. The checks reuse the code of a real join, on a trial membership that is
//! never saved. Only `create_fabric` changes the host.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::enrolment::{self, EnrolmentOutcome, UnderlayOptions};
use crate::init::{FabricInitOptions, init};
use crate::{listener, underlay};
use netpipe_base::{Error, Result, command};
use netpipe_context::records::membership::{ExternalEtcdConfig, FabricMembership};
use netpipe_context::{Context, HostGlobalOptions};
use netpipe_host::firewall_check::{FirewallBlockerCollector, sample_external_address};
use netpipe_registry::fabric::FabricRecord;
use netpipe_spec::{FabricTransport, HexBytes32, join_with_commas};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::signal::Interrupt;

const CONNECT_ATTEMPTS: usize = 3;

/// The settings of a fabric that decide which ports and kernel modules its hosts need. They contain
/// no secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FabricPreflightConfig {
    fabric: FabricRecord,
    etcd: Option<ExternalEtcdConfig>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MissingFirewallRules {
    /// The commands that add the missing rules.
    pub rules: Vec<String>,
    /// The peers whose tunnel packets this host's firewall drops. Only filled for VXLAN: WireGuard
    /// and GRE packets may pass a closed firewall as replies, so their fate is unknown.
    pub blocked: Vec<IpAddr>,
}

impl FabricPreflightConfig {
    pub fn from_membership(membership: &FabricMembership) -> Self {
        let fabric = membership.fabric.clone();
        let etcd = membership.etcd.clone();
        Self { fabric, etcd }
    }

    /// Plans a new fabric on this host, at the source address of its route to `peer`, and checks
    /// this host. The returned listener occupies the control port, so that other hosts can test
    /// that they reach it.
    pub fn plan_fabric_and_listen(
        ctx: &Context,
        peer: Option<IpAddr>,
        transport: Option<FabricTransport>,
    ) -> Result<(Self, TcpListener)> {
        let address = choose_manager_address(peer, transport)?;

        // The real id is chosen when the fabric is created.
        let placeholder_id = HexBytes32([0; 32]);
        let fabric =
            default_fabric_options(transport).build_fabric_record(placeholder_id, address)?;
        let planned = Self { fabric, etcd: None };
        planned.try_out_ports_and_tunnels(ctx, address)?;
        let listener = listener::bind_control_port(address, planned.fabric.control_port)?;
        Ok((planned, listener))
    }

    /// Sets the planned manager's address, for when other hosts reach this host through a NAT
    /// address.
    pub fn set_manager_address(&mut self, address: IpAddr) {
        self.fabric.managers = vec![address];
    }

    pub fn create_fabric(
        &self,
        options: &HostGlobalOptions,
        interrupt: &Interrupt,
    ) -> Result<EnrolmentOutcome> {
        // Pass the address as `--advertise` only if it is not the host's default address. A host
        // may later replace an address that it chose itself, but not an advertised address.
        let default_address = underlay::choose_default_underlay_address().ok();
        let planned = self.fabric.managers.first().copied();
        let underlay_options = UnderlayOptions {
            advertise: planned.filter(|&address| Some(address) != default_address),
            ..UnderlayOptions::default()
        };

        let init_options = default_fabric_options(Some(self.transport()));
        init(options, init_options, underlay_options, interrupt)
    }

    pub fn transport(&self) -> FabricTransport {
        self.fabric.transport
    }

    pub fn managers(&self) -> &[IpAddr] {
        &self.fabric.managers
    }

    /// Checks this host's kernel and ports, and returns the address that it would have in the
    /// fabric.
    pub fn check_kernel_and_ports(&self, ctx: &Context) -> Result<IpAddr> {
        let local = self.source_address_to_managers()?;
        self.try_out_ports_and_tunnels(ctx, local)?;
        Ok(local)
    }

    fn source_address_to_managers(&self) -> Result<IpAddr> {
        let ipv6 = self.managers().iter().any(IpAddr::is_ipv6);
        underlay::source_address_towards(self.managers(), ipv6)?
            .ok_or_else(|| self.manager_unreachable_error())
    }

    /// Builds the membership that this host would have at the address `local`. It is not saved.
    fn build_unsaved_membership_for_preflight(
        &self,
        ctx: &Context,
        local: IpAddr,
    ) -> Result<FabricMembership> {
        let mtu = underlay::link_mtu_or_default(local)?;
        let mut membership = FabricMembership {
            etcd: self.etcd.clone(),
            ..FabricMembership::new(self.fabric.clone(), &ctx.host, local, mtu)
        };
        membership.assign_free_wireguard_port_if_taken();
        Ok(membership)
    }

    fn try_out_ports_and_tunnels(&self, ctx: &Context, local: IpAddr) -> Result<()> {
        let membership = self.build_unsaved_membership_for_preflight(ctx, local)?;
        enrolment::probe_ports_and_kernel_and_build_vtep(ctx, &membership)?;
        Ok(())
    }

    /// Returns the firewall rules that this host lacks for traffic from `peers`. A firewall that
    /// cannot be read counts as open. A peer whose address is unknown is passed as
    /// [`sample_external_address`], and appears as `ADDRESS` in the rules.
    pub fn check_firewall(&self, ctx: &Context, peers: &[IpAddr]) -> MissingFirewallRules {
        self.find_missing_firewall_rules(ctx, peers).unwrap_or_default()
    }

    fn find_missing_firewall_rules(
        &self,
        ctx: &Context,
        peers: &[IpAddr],
    ) -> Result<MissingFirewallRules> {
        // The firewall check needs a fabric membership, so build a provisional one if this host is
        // in no fabric yet.
        let is_ipv6 = peers.iter().any(IpAddr::is_ipv6);
        let mut fabric_ctx = ctx.clone();
        if fabric_ctx.membership.is_none() {
            let local = underlay::source_address_towards(peers, is_ipv6)?
                .ok_or_else(|| self.manager_unreachable_error())?;
            fabric_ctx.membership =
                Some(Arc::new(self.build_unsaved_membership_for_preflight(ctx, local)?));
        }

        let mut collector = FirewallBlockerCollector::new(&fabric_ctx)?;
        let mut blocked = Vec::new();
        // Make the suggested rules allow only the peer's own address.
        let has_fixed_address = true;
        for &peer in peers {
            let is_blocked =
                collector.collect_rules_blocking_fabric_peer(peer, has_fixed_address)?;
            if is_blocked && self.transport() == FabricTransport::Vxlan {
                blocked.push(peer);
            }
        }

        let placeholder = sample_external_address(is_ipv6).to_string();
        let rules = collector
            .blockers
            .iter()
            .map(|blocker| blocker.fix.replace(&placeholder, "ADDRESS"))
            .collect();
        Ok(MissingFirewallRules { rules, blocked })
    }

    pub fn check_manager_reachable(&self) -> Result<()> {
        let accepts = |ip: &IpAddr| {
            reachability::probe_tcp_port(SocketAddr::new(*ip, self.fabric.control_port))
                == TcpProbeResult::Accepted
        };

        let is_reached = (0..CONNECT_ATTEMPTS).any(|_| self.fabric.managers.iter().any(accepts));
        if !is_reached {
            return Err(self.manager_unreachable_error());
        }
        Ok(())
    }

    fn manager_unreachable_error(&self) -> Error {
        // A manager listens on consecutive ports, from the control port to the Raft peer port.
        let control_port = self.fabric.control_port;
        let peer_port = self.fabric.store_raft_peer_port();
        let managers = join_with_commas(&self.fabric.managers);
        Error::unreachable(format!(
            "it cannot connect to TCP port {control_port} of the manager at {managers}"
        ))
        .with_hint(format!(
            "allow TCP ports {control_port} to {peer_port} between the hosts, also in the \
             provider's firewall"
        ))
    }
}

/// Chooses this host's address as a new fabric's manager: the source address of its route to
/// `peer`, or else its default address. `transport` only appears in the hint of an error.
fn choose_manager_address(
    peer: Option<IpAddr>,
    transport: Option<FabricTransport>,
) -> Result<IpAddr> {
    if let Some(peer) = peer {
        let peer = peer.to_canonical();
        if let Some(source) = underlay::source_address_towards(&[peer], peer.is_ipv6())? {
            return Ok(source);
        }
    }

    let init = command!("netpipe fabric init --advertise ADDRESS").option("--transport", transport);
    let hint = format!("first run: {init}");
    underlay::choose_default_underlay_address().map_err(|error| error.replace_hints(hint))
}

fn default_fabric_options(transport: Option<FabricTransport>) -> FabricInitOptions {
    FabricInitOptions { transport, ..FabricInitOptions::default() }
}
