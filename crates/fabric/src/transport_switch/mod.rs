//! `netpipe fabric init --transport NAME` on a manager of a running fabric.
//!
//! The hosts first try the transport beside the running one. A single write of the fabric's record
//! then decides, and each host follows it by itself, whenever it learns of it. So a killed command
//! has changed nothing or everything, and a host that is off switches when it returns.

mod ping;
pub(crate) mod trial;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::admin::{FabricAdminClient, MAX_CAS_ATTEMPTS, too_many_conflicts_error};
use crate::enrolment::LockedLocalHost;
use crate::pki::PublicKey;
use crate::protocol::{self, ControlChannel, ControlRequest};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_exec::fault_injection;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, VtepRecord};
use netpipe_registry::record::{decode, encode};
use netpipe_registry::{host, keys, prefix_unchanged_since_guard};
use netpipe_spec::{FabricTransport, escape_and_truncate, join_with_commas};
use netpipe_store::{Compare, Kv as _, Op, RangeRequest, Txn};
use netpipe_sys::wait_notice::print;
use netpipe_tenants::lookup;

/// How long the store may still list the agent of a host that has just lost power.
const AGENT_EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);
const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the hosts may take to follow the changed record.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(90);

/// A switch that the store has recorded.
pub(crate) struct RecordedSwitch {
    running_hosts: FabricHosts,
    hosts_that_are_off: Vec<String>,
}

/// Makes `transport` the fabric's, in the store and in this host's membership. If the fabric has it
/// already, only records that a command has named it. Returns `None` if there is nothing to do.
pub(crate) fn probe_and_save_new_fabric_transport(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    transport: FabricTransport,
    port: Option<u16>,
) -> Result<Option<RecordedSwitch>> {
    let ctx = host.open_context(StoreAccessMode::Report)?;
    // This host's copy of the record may lag, or be ahead after a restore.
    let stored = ctx.records.kv().and_then(netpipe_registry::fabric::read_fabric_record);
    let current = stored.ok().flatten().unwrap_or(membership.fabric.clone());
    if current.transport == transport && port.is_some_and(|port| Some(port) != current.port) {
        return Err(crate::init::fabric_port_mismatch_error());
    }
    if current.transport == transport && current.is_transport_confirmed() {
        adopt_fabric_record_into_membership(host, current)?;
        return Ok(None);
    }

    let admin = FabricAdminClient::open_for_command(&ctx, "choose the transport")?;
    let before = admin.read_fabric_record()?;
    let hosts = admin.read_hosts()?;
    let mut target = before.clone();
    let mut switch =
        RecordedSwitch { running_hosts: FabricHosts::default(), hosts_that_are_off: Vec::new() };
    if before.transport != transport {
        target.transport = transport;
        target.port = port.or(transport.default_udp_port());
        switch = require_transport_works_between_hosts(&ctx, membership, &admin, &hosts, &target)
            .map_err(|error| {
            error
                .with_prefix(&format!("cannot switch to {transport}"))
                .with_hint("nothing has changed")
        })?;
    }

    ctx.interrupt.fail_if_interrupted()?;
    fault_injection::inject_if_due("the probe")?;
    let recorded = admin.write_transport_if_fabric_unchanged(&before, &target, &hosts)?;
    fault_injection::inject_if_due("the fabric's record")?;
    adopt_fabric_record_into_membership(host, recorded)?;
    Ok(Some(switch))
}

fn adopt_fabric_record_into_membership(
    host: &LockedLocalHost<'_>,
    fabric: FabricRecord,
) -> Result<()> {
    FabricMembership::update_membership_file(host.state_dir(), |stored| {
        stored.adopt_newer_fabric_record(fabric);
    })
    .map(drop)
}

impl RecordedSwitch {
    /// Waits until full-sized packets reach each running host. `ctx` has the new membership, and
    /// its hub is converged.
    pub(crate) fn wait_for_full_size_pings_to_hosts(&self, ctx: &Context) -> Result<()> {
        let (Some(overlay), Some(hub)) =
            (ctx.local_fabric_overlay_config(), lookup::open_fabric_hub_netns(ctx)?)
        else {
            return Err(crate::not_in_fabric_error());
        };
        let transport = overlay.transport;
        for name in &self.hosts_that_are_off {
            ctx.warn(format!(
                "`{}` is off, and was not probed; it switches to {transport} when it returns",
                escape_and_truncate(name)
            ));
        }

        let mut others = self.running_hosts.clone();
        others.0.retain(|_, (node, _)| node.number != overlay.number);
        let silent =
            ping::find_silent_hosts(&hub, &overlay, &others, FOLLOW_TIMEOUT, &ctx.interrupt)?;
        if silent.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "the fabric now uses {transport}, but no packet reaches {} yet",
            quote_names(&silent)
        ))
        .with_hint("see `netpipe status` there"))
    }
}

fn quote_names(names: &[String]) -> String {
    let quote = |name: &String| format!("`{}`", escape_and_truncate(name));
    join_with_commas(names.iter().map(quote))
}

/// Fails unless each pair of running hosts can use the transport of `target`.
fn require_transport_works_between_hosts(
    ctx: &Context,
    membership: &FabricMembership,
    admin: &FabricAdminClient,
    hosts: &FabricHosts,
    target: &FabricRecord,
) -> Result<RecordedSwitch> {
    // A host behind NAT has WireGuard already, even if a restored store says otherwise.
    let mut hosts = hosts.clone();
    if target.transport == FabricTransport::Wireguard {
        hosts.0.retain(|_, (_, vtep)| !vtep.behind_nat);
    }
    if let Some((name, _)) = hosts.0.iter().find(|(_, (_, vtep))| vtep.behind_nat) {
        return Err(Error::conflict(format!(
            "host `{}` is behind NAT, which only WireGuard passes",
            escape_and_truncate(name)
        ))
        .with_hint(
            "if it has an address of its own, run there: netpipe fabric init --advertise ADDRESS",
        ));
    }

    print(&format!("probing {} between all hosts", target.transport));
    let answering =
        Vec::from_iter(Controllers::connect(ctx, membership, &hosts)?.channels.into_keys());
    let (running, absent) = (hosts.0.into_iter()).partition(|(name, _)| answering.contains(name));
    let running_hosts = FabricHosts(running);
    let absent_hosts = FabricHosts(absent);
    require_unresponsive_hosts_are_down(ctx, membership, admin, &absent_hosts)?;

    // The store may be from a backup that is older than a switch. The hosts then still have the
    // transport, which leaves no room for a trial, so only the others' kernels are checked.
    // The wait for absent hosts outlasts an idle connection, so these are new ones.
    let mut controllers = Controllers::connect(ctx, membership, &running_hosts)?;
    let records: BTreeMap<_, FabricRecord> = controllers.ask(&ControlRequest::GetFabricRecord)?;
    let has_switched = |record: &FabricRecord| {
        record.transport == target.transport && record.transport_chosen > target.transport_chosen
    };
    let mut unswitched = running_hosts.clone();
    unswitched.0.retain(|name, _| !records.get(name).is_some_and(has_switched));
    let mut controllers = Controllers::connect(ctx, membership, &unswitched)?;
    if unswitched == running_hosts {
        controllers.coordinate_transport_trial_on_hosts(target, unswitched)?;
    } else {
        controllers.ask::<VtepRecord>(&ControlRequest::TryTransport(target.clone()))?;
    }
    Ok(RecordedSwitch { running_hosts, hosts_that_are_off: absent_hosts.0.into_keys().collect() })
}

/// Fails if one of the hosts whose controller does not answer is running. It could not be probed,
/// and without an agent it would keep the old transport.
fn require_unresponsive_hosts_are_down(
    ctx: &Context,
    membership: &FabricMembership,
    admin: &FabricAdminClient,
    absent: &FabricHosts,
) -> Result<()> {
    let overlay = membership.overlay_config();
    let mut running = Vec::from_iter(absent.0.keys().cloned());
    let silent = match lookup::open_fabric_hub_netns(ctx)? {
        Some(hub) => {
            ping::find_silent_hosts(&hub, &overlay, absent, Duration::ZERO, &ctx.interrupt)?
        }
        None => running.clone(),
    };
    running.retain(|name| *name == membership.name || !silent.contains(name));

    let retry_timer =
        (ctx.interrupt).new_interruptible_retry_timer(AGENT_EXPIRY_TIMEOUT, AGENT_POLL_INTERVAL);
    while running.is_empty() {
        let mut agents = host::list_running_agents(&admin.kv)?;
        agents.retain(|name, _| absent.0.contains_key(name));
        if agents.is_empty() {
            return Ok(());
        }
        if !retry_timer.sleep_before_retry()? {
            running.extend(agents.into_keys());
        }
    }

    let port = membership.fabric.control_port;
    Err(Error::failed(format!("netpipe does not answer on {}", quote_names(&running)))
        .with_hint(format!("start the agent there, and allow TCP port {port} between the hosts")))
}

/// A connection to each host's controller, by the host's name.
struct Controllers {
    channels: BTreeMap<String, ControlChannel>,
}

impl Controllers {
    /// Leaves out the hosts that do not answer with their own key.
    fn connect(ctx: &Context, membership: &FabricMembership, hosts: &FabricHosts) -> Result<Self> {
        let identity = protocol::read_tls_identity(&ctx.state_dir)?;
        let channels = map_in_parallel(&hosts.0, |(name, (node, vtep))| {
            let ip =
                if *name == membership.name { membership.loopback_address() } else { vtep.address };
            let address = SocketAddr::new(ip, membership.fabric.control_port);
            let mut channel = ControlChannel::connect_unverified(address, &identity).ok()?;
            let key = PublicKey::from_certificate(channel.peer_certificate_chain().first()?)?;
            channel.use_authenticated_limits();
            (key.digest() == node.key).then(|| (name.clone(), channel))
        });
        Ok(Self { channels: channels.into_iter().flatten().collect() })
    }

    /// Sends `message` to all hosts, and waits for all answers. An error names each host that has
    /// failed.
    fn ask<T: DeserializeOwned + Send>(
        &mut self,
        message: &(impl serde::Serialize + Sync),
    ) -> Result<BTreeMap<String, T>> {
        let results = map_in_parallel(&mut self.channels, |(name, channel)| {
            (name.clone(), channel.send_and_receive::<T>(message))
        });

        let mut answers = BTreeMap::new();
        let mut reasons = Vec::new();
        let mut hints = Vec::new();
        for (name, result) in results {
            let label = escape_and_truncate(&name);
            match result {
                Ok(answer) => _ = answers.insert(name, answer),
                Err(error) => {
                    reasons.push(format!("on `{label}`, {error}"));
                    hints.extend(error.hints().iter().map(|hint| format!("{label}: {hint}")));
                }
            }
        }
        if reasons.is_empty() {
            return Ok(answers);
        }
        let error = Error::failed(reasons.join("; "));
        Err(hints.into_iter().fold(error, Error::with_hint))
    }

    /// Leads all hosts through the steps of `trial::serve`. No host begins a step before all have
    /// finished the previous one.
    fn coordinate_transport_trial_on_hosts(
        &mut self,
        target: &FabricRecord,
        mut hosts: FabricHosts,
    ) -> Result<()> {
        let mut endpoints: BTreeMap<_, VtepRecord> =
            self.ask(&ControlRequest::TryTransport(target.clone()))?;
        for (name, (_, vtep)) in &mut hosts.0 {
            let gone =
                || Error::failed(format!("`{}` has stopped answering", escape_and_truncate(name)));
            *vtep = endpoints.remove(name).ok_or_else(gone)?;
        }

        self.ask::<()>(&hosts)?;
        self.ask::<()>(&trial::TrialStep::Ping)?;
        self.ask::<()>(&trial::TrialStep::End)?;
        Ok(())
    }
}

/// Calls `work` for each item on a thread of its own, which inherits the caller's network namespace.
fn map_in_parallel<I: Send, O: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> O + Sync,
) -> Vec<O> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| work(item))));
        let join = |thread: std::thread::ScopedJoinHandle<'_, O>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect()
    })
}

impl FabricAdminClient {
    /// Records the transport of `target`, unless the transport is no longer that of `before`, or a
    /// host has joined since `probed` was read.
    fn write_transport_if_fabric_unchanged(
        &self,
        before: &FabricRecord,
        target: &FabricRecord,
        probed: &FabricHosts,
    ) -> Result<FabricRecord> {
        let key = keys::fabric_settings_key();
        for _ in 0..MAX_CAS_ATTEMPTS {
            let snapshot = (self.kv).range(&RangeRequest::for_prefix(keys::fabric_prefix()))?;
            let pairs = snapshot.kvs.iter().map(|pair| (&pair.key[..], &pair.value));
            let FabricHosts(hosts) = FabricHosts::from_key_values(pairs);
            let pair = snapshot.kvs.iter().find(|pair| pair.key == key);
            let pair = pair.ok_or_else(crate::not_in_fabric_error)?;
            let mut fabric: FabricRecord = decode(&key, &pair.value)?;

            let has_new_host = hosts
                .values()
                .any(|(node, _)| probed.find_host_by_public_key_digest(node.key).is_none());
            if has_new_host || fabric.transport != before.transport {
                return Err(Error::conflict("another command has changed the fabric meanwhile")
                    .with_hint("nothing has changed; run the command again"));
            }

            fabric.set_transport_in_new_generation(target.transport, target.port);
            let if_unchanged = Txn::when([
                Compare::mod_revision_equals(key.clone(), pair.mod_revision),
                prefix_unchanged_since_guard(keys::node_enrolments_prefix(), snapshot.revision),
            ]);
            let put = Op::put(key.clone(), encode(&fabric)?);
            if self.kv.txn(&if_unchanged.then([put]))?.succeeded {
                return Ok(fabric);
            }
        }
        Err(too_many_conflicts_error())
    }
}
