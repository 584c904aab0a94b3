//! One host's part in trying out a transport, which its controller plays for a manager.
//!
//! The trial has its own hub and its own key, and ends with the manager's connection.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{ping, quote_names};
use crate::protocol::ControlChannel;
use crate::requirements::FabricPreflightConfig;
use crate::{enrolment, underlay};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode, agent, pause};
use netpipe_exec::trial_hub::TrialHub;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, VtepRecord};
use netpipe_spec::{HexBytes32, StoreId};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::hub::desired::build_desired_hub_netns_config;

/// Longer than the 5 seconds after which WireGuard repeats a lost handshake.
const PING_TIMEOUT: Duration = Duration::from_secs(12);

const KNOCK_TIMEOUT: Duration = Duration::from_secs(5);
const KNOCK_INTERVAL: Duration = Duration::from_millis(50);
/// A host keeps knocking after it has heard all others, in case its own datagram was lost.
const MIN_KNOCK_ROUNDS: usize = 4;

/// How long a trial waits for that of a killed command to end.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The manager's messages after it has sent the hosts' endpoints.
#[derive(Serialize, Deserialize)]
pub(super) enum TrialStep {
    Ping,
    End,
}

/// Answers `ControlRequest::TryTransport`, and the three messages that follow it.
pub(crate) fn serve(
    channel: &mut ControlChannel,
    options: &HostGlobalOptions,
    membership: &FabricMembership,
    target: &FabricRecord,
) -> Result<()> {
    channel.use_authenticated_limits();
    let mut trial =
        Trial::prepare(options, membership, target).or_else(|error| channel.refuse(error))?;
    channel.reply(Ok(&trial.vtep))?;

    let hosts: FabricHosts = channel.receive()?;
    let hub =
        trial.check_host_and_create_trial_netns(&hosts).or_else(|error| channel.refuse(error))?;
    channel.reply(Ok(()))?;

    channel.receive::<TrialStep>()?;
    channel.reply(trial.ping_higher_numbered_hosts(&hub, &hosts))?;

    channel.receive::<TrialStep>()?;
    drop(hub);
    channel.reply(Ok(()))
}

struct Trial {
    /// A context whose membership is `membership`.
    ctx: Context,
    /// This host's membership as it would be after the switch.
    membership: Arc<FabricMembership>,
    vtep: VtepRecord,
    wireguard: Option<WireguardTrial>,
    _lock: MutexGuard<'static, ()>,
}

struct WireguardTrial {
    private_key: HexBytes32,
    port: u16,
    /// Has the port until the hub takes it.
    socket: UdpSocket,
}

impl Trial {
    /// Fails if the kernel lacks the transport.
    fn prepare(
        options: &HostGlobalOptions,
        membership: &FabricMembership,
        target: &FabricRecord,
    ) -> Result<Self> {
        let _lock = lock_trials()?;
        let mut membership = membership.clone();
        membership.adopt_fabric_tunnel_transport(target);
        let (vtep, private_key) = enrolment::try_out_tunnels_and_build_vtep(&membership)?;

        let mut wireguard = None;
        if let Some((private_key, port)) = private_key.zip(underlay::wireguard_port(&membership)) {
            wireguard = Some(WireguardTrial {
                private_key,
                port,
                socket: bind_udp(membership.local, port)?,
            });
        }

        let membership = Arc::new(membership);
        let mut ctx = options.build_context(StoreAccessMode::Report, Interrupt::default())?;
        ctx.membership = Some(membership.clone());
        Ok(Self { ctx, membership, vtep, wireguard, _lock })
    }

    fn other_hosts(&self, hosts: &FabricHosts) -> FabricHosts {
        let mut others = hosts.clone();
        others.0.remove(&self.membership.name);
        others
    }

    fn check_host_and_create_trial_netns(&mut self, hosts: &FabricHosts) -> Result<TrialHub> {
        let others = self.other_hosts(hosts);
        // Knock before anything can fail, so that the others do not blame their firewalls.
        let wireguard = self.wireguard.take();
        let unheard = match &wireguard {
            Some(wireguard) => {
                exchange_udp_probes_on_wireguard_port(&wireguard.socket, &self.membership, &others)?
            }
            None => self.find_hosts_that_the_firewall_drops(&others),
        };
        if !unheard.is_empty() {
            let message = format!("no packet arrives from {}", quote_names(&unheard));
            return Err(self.blocked_traffic_error(message, &others));
        }
        if !others.0.is_empty() {
            self.require_working_agent()?;
        }

        let overlay = self.membership.overlay_config();
        let desired = build_desired_hub_netns_config(&overlay, hosts, StoreId::random());
        let hub = TrialHub::create(&desired.tunnels, &desired.items)?;
        if let Some(wireguard) = wireguard {
            drop(wireguard.socket);
            let peers = Vec::from_iter(desired.peers.into_values().map(|peer| peer.settings));
            hub.configure_wireguard(wireguard.private_key, wireguard.port, &peers)?;
        }
        Ok(hub)
    }

    /// The agent is what switches a host's tunnels.
    fn require_working_agent(&self) -> Result<()> {
        if agent::running_pid(&self.ctx.state_dir).is_none() {
            return Err(Error::failed("no agent is running")
                .with_hint("start it: `systemctl start netpipe-agent`, or `netpipe agent`"));
        }
        let pauses = pause::list_active_agent_pauses(&self.ctx.state_dir)?;
        if pauses.iter().any(|pause| pause.name.is_none()) {
            return Err(Error::failed("the agent is paused").with_hint("netpipe agent resume"));
        }
        Ok(())
    }

    /// A trial's VXLAN is tracked, unlike the fabric's, so a rule for new connections would let only
    /// the trial pass. Reading the rules finds that.
    fn find_hosts_that_the_firewall_drops(&self, others: &FabricHosts) -> Vec<String> {
        let blocked = self.check_firewall(others).blocked;
        let is_blocked = |vtep: &VtepRecord| blocked.contains(&vtep.address);
        let hosts = others.0.iter().filter(|(_, (_, vtep))| is_blocked(vtep));
        hosts.map(|(name, _)| name.clone()).collect()
    }

    fn check_firewall(&self, others: &FabricHosts) -> crate::MissingFirewallRules {
        let peers = Vec::from_iter(others.0.values().map(|(_, vtep)| vtep.address));
        FabricPreflightConfig::from_membership(&self.membership).check_firewall(&self.ctx, &peers)
    }

    fn blocked_traffic_error(&self, message: String, others: &FabricHosts) -> Error {
        let traffic = match self.membership.overlay_config().port {
            Some(port) => format!("UDP port {port}"),
            None => "IP protocol 47 (GRE)".into(),
        };
        let error = Error::failed(message).with_hint(format!(
            "allow {traffic} from the other hosts, also in the provider's firewall"
        ));
        let commands = self.check_firewall(others).rules;
        commands.into_iter().fold(error, Error::with_hint)
    }

    /// A ping and its answer test both directions, so only one host of each pair sends it. That also
    /// keeps two WireGuard handshakes from cancelling each other.
    fn ping_higher_numbered_hosts(&self, hub: &TrialHub, hosts: &FabricHosts) -> Result<()> {
        let overlay = self.membership.overlay_config();
        let mut later = hosts.clone();
        later.0.retain(|_, (node, _)| node.number > overlay.number);
        let interrupt = &self.ctx.interrupt;
        let silent =
            ping::find_silent_hosts(hub.netns(), &overlay, &later, PING_TIMEOUT, interrupt)?;
        if silent.is_empty() {
            return Ok(());
        }

        let message = format!("full-sized pings of {} get no answer", quote_names(&silent));
        Err(self
            .blocked_traffic_error(message, &self.other_hosts(hosts))
            .with_hint("`netpipe fabric status` shows whether the path's MTU is set right"))
    }
}

fn lock_trials() -> Result<MutexGuard<'static, ()>> {
    static TRIAL_LOCK: Mutex<()> = Mutex::new(());
    let retry_timer =
        Interrupt::default().new_interruptible_retry_timer(LOCK_TIMEOUT, LOCK_RETRY_INTERVAL);
    loop {
        if let Ok(guard) = TRIAL_LOCK.try_lock() {
            return Ok(guard);
        }
        if !retry_timer.sleep_before_retry()? {
            return Err(Error::conflict("another command is probing a transport"));
        }
    }
}

fn bind_udp(local: IpAddr, port: u16) -> Result<UdpSocket> {
    let any: IpAddr = match local {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((any, port)).or_fail_with(|| format!("cannot use UDP port {port}"))
}

/// Sends this host's number to the WireGuard port of the `others`, and returns the names of those
/// whose number does not arrive at `listener`.
///
/// WireGuard has the same ports in both directions, so it passes a closed firewall for as long as
/// the host behind it has sent something recently. These datagrams come from another port.
fn exchange_udp_probes_on_wireguard_port(
    listener: &UdpSocket,
    membership: &FabricMembership,
    others: &FabricHosts,
) -> Result<Vec<String>> {
    let sender = bind_udp(membership.local, 0)?;
    listener
        .set_read_timeout(Some(KNOCK_INTERVAL))
        .or_fail_with(|| "cannot wait for the other hosts".into())?;
    let mut unheard: BTreeMap<_, _> =
        (others.0.iter()).map(|(name, (node, _))| (node.number, name.clone())).collect();

    let deadline = Instant::now() + KNOCK_TIMEOUT;
    let mut rounds = 0;
    while rounds < MIN_KNOCK_ROUNDS || (!unheard.is_empty() && Instant::now() < deadline) {
        for (_, vtep) in others.0.values() {
            let destination = (vtep.address, vtep.port.unwrap_or_default());
            // The host that misses the datagram reports it.
            let _ = sender.send_to(&membership.number.to_be_bytes(), destination);
        }

        let round_end = Instant::now() + KNOCK_INTERVAL;
        let mut number = [0; 2];
        while Instant::now() < round_end && listener.recv(&mut number).is_ok() {
            unheard.remove(&u16::from_be_bytes(number));
        }
        rounds += 1;
    }
    Ok(unheard.into_values().collect())
}
