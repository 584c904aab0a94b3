//! Keeps a container's DHCP leases alive for as long as its interface exists.
//!
//! A *renewer* runs as a thread of the agent, or as the process `netpipe dhcp hold`. It speaks DHCP
//! from inside the container's namespace, and exits when the target ends or the link is deleted. It
//! may run for months, during which the store can go down or move, as when the host joins a fabric.
//! So the store is opened afresh for each change.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::lease_update::response_to_lease_kind;
use super::{
    ServerNotice, obtain_and_apply_leases, release_leases_in_target,
    remove_leases_from_link_and_record, save_keep_renewed_flag,
};
use crate::inspect::find_attachment_link;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_exec::dhcp::{
    build_dhcp4_client_config, build_dhcp6_client_config, lease_to_dhcp4_binding,
    lease_to_dhcp6_binding,
};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::lease::dhcp_client_identity;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_sys::dhcp::renewal::{DhcpClientEvent, DhcpRenewalClient};
use netpipe_sys::dhcp::{Dhcp4Lease, DynamicAddressResponse};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{link, slaac, watch};

/// How long to wait for the link-local address that DHCPv6 requests are sent from.
const LINK_LOCAL_TIMEOUT: Duration = Duration::from_secs(10);

const STORE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RenewerExitReason {
    /// The target's network namespace no longer exists.
    Gone,
    /// The attachment was detached or replaced, or its link was deleted.
    Detached,
    /// The renewer was stopped by a signal or by the agent.
    Stopped,
}

pub enum RenewerMode {
    /// A dedicated process for this attachment. It releases the leases when a signal or an error
    /// stops it.
    Process,
    /// A thread of the agent. The thread exits when the other end of this nonblocking socket is
    /// closed, and then keeps the leases for the next agent. It may release them when the target
    /// ends. The agent watches the target's namespace file, and writes to the socket when that may
    /// have changed.
    Agent(UnixStream),
}

/// What the renewer does after an event.
enum NextStep {
    KeepRenewing,
    Exit(RenewerExitReason),
}

pub struct LeaseRenewer {
    mode: RenewerMode,
    resolved_target: ResolvedTarget,
    record: AttachmentRecord,
    /// The interface index of the attachment's link in the target.
    link_index: u32,
    dhcp_client: DhcpRenewalClient,
    /// Becomes readable when the target may have ended. `None` if the agent watches the target.
    exit_watch: Option<OwnedFd>,
    /// Becomes readable when a link in the target changes.
    link_monitor: LinkMonitor,
}

impl LeaseRenewer {
    pub fn start(
        ctx: &Context,
        mode: RenewerMode,
        resolved_target: ResolvedTarget,
        record: AttachmentRecord,
    ) -> Result<Self> {
        let error_message = || format!("cannot watch `{}`", record.owner.target);
        let exit_watch = match (&mode, resolved_target.pid()) {
            (RenewerMode::Agent(_), None) => None,
            _ => Some(resolved_target.open_pollable_exit_watch().or_fail_with(error_message)?),
        };
        let ifname = &record.owner.ifname;
        let link_monitor = resolved_target
            .netns
            .run_inside(LinkMonitor::subscribe)?
            .or_fail_with(error_message)?;
        let link_index = find_link_index(&resolved_target, &record)?
            .ok_or_else(|| Error::failed(format!("the link `{ifname}` does not exist")))?;

        let dhcp_client = start_dhcp_client(ctx, &resolved_target, &record, link_index)?;

        Ok(Self {
            mode,
            resolved_target,
            record,
            link_index,
            dhcp_client,
            exit_watch,
            link_monitor,
        })
    }

    /// Renews the leases until the target ends, the link is deleted, or the renewer is stopped.
    ///
    /// Then releases them, depending on the mode and on why it ended. Calls `log` with one line for
    /// each event.
    pub fn run_renewal_loop(
        mut self,
        ctx: &Context,
        log: &dyn Fn(&str),
    ) -> Result<RenewerExitReason> {
        log(&self.format_status_line());
        let is_process = matches!(self.mode, RenewerMode::Process);

        let result = loop {
            match self.handle_next_event(ctx, log) {
                Ok(NextStep::KeepRenewing) => {}
                Ok(NextStep::Exit(reason)) => break Ok(reason),
                // A signal is the normal way to stop a renewer process. Clear it, so that it does
                // not interrupt the release below.
                Err(error) if is_process && matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                    ctx.interrupt.clear_received_signal();
                    break Ok(RenewerExitReason::Stopped);
                }
                Err(error) => break Err(error),
            }
        };

        let may_release = match result {
            Ok(RenewerExitReason::Detached) => false,
            // Keep a container's lease: a server may reassign a released address, and the container
            // expects it back at its next start.
            Ok(RenewerExitReason::Gone) => {
                !matches!(self.record.owner.target, Target::Container(_))
            }
            Ok(RenewerExitReason::Stopped) | Err(_) => is_process,
        };
        if may_release {
            with_reopened_store(ctx, |ctx| self.release_leases(ctx))?;
        }
        result
    }

    fn format_status_line(&self) -> String {
        let owner = &self.record.owner;
        let addresses: Vec<_> =
            self.record.leasing.leases.iter().map(|lease| lease.address.to_string()).collect();
        format!(
            "holding: {} {} with {}",
            owner.target,
            owner.ifname,
            if addresses.is_empty() { "nothing yet".to_owned() } else { addresses.join(",") }
        )
    }

    fn handle_next_event(&mut self, ctx: &Context, log: &dyn Fn(&str)) -> Result<NextStep> {
        let mut watched_fds = vec![self.link_monitor.as_fd()];
        watched_fds.extend(self.exit_watch.as_ref().map(OwnedFd::as_fd));
        if let RenewerMode::Agent(agent_socket) = &self.mode {
            watched_fds.push(agent_socket.as_fd());
        }

        let netns = &self.resolved_target.netns;
        let dhcp_client = &mut self.dhcp_client;
        let interrupt = &ctx.interrupt;
        let event = netns.run_inside(|| dhcp_client.run_until_event(&watched_fds, interrupt))??;

        match event {
            DhcpClientEvent::Woken => self.poll_exit_reason(ctx),
            DhcpClientEvent::Leased4(lease) => self.apply_dhcp4_lease(ctx, lease, log),
            DhcpClientEvent::Leased6(lease) => {
                self.apply_lease(ctx, &DynamicAddressResponse::V6(lease), log)
            }
            DhcpClientEvent::Lost4 => self.drop_lost_lease_with_retries(ctx, LeaseKind::Dhcp, log),
            DhcpClientEvent::Lost6 => self.drop_lost_lease_with_retries(ctx, LeaseKind::Dhcp6, log),
        }
    }

    fn drop_lost_lease_with_retries(
        &mut self,
        ctx: &Context,
        kind: LeaseKind,
        log: &dyn Fn(&str),
    ) -> Result<NextStep> {
        retry_while_store_unreachable(ctx, log, |ctx| self.drop_lost_lease(ctx, kind))?;
        let dev = &self.record.owner.ifname;
        log(&format!("{dev}: the lease ended, requesting another one"));
        Ok(NextStep::KeepRenewing)
    }

    fn poll_exit_reason(&mut self, ctx: &Context) -> Result<NextStep> {
        // Discard the events before the checks, so that a later one wakes the renewer again.
        if let Some(exit_watch) = &self.exit_watch {
            watch::discard_events(exit_watch);
        }
        let has_agent_hung_up =
            matches!(&self.mode, RenewerMode::Agent(socket) if !watch::discard_events(socket));
        let error_message = || "cannot list the links of the target".to_owned();
        self.link_monitor.discard_pending_events().or_fail_with(error_message)?;

        // The process through which the namespace was reached may have exited. If so, carry on only
        // if the namespace can be found another way.
        if !self.resolved_target.still_has_same_netns() {
            let Some(resolved_target) = self.find_target_again_by_netns_cookie(ctx)? else {
                return Ok(NextStep::Exit(RenewerExitReason::Gone));
            };
            self.exit_watch =
                Some(resolved_target.open_pollable_exit_watch().or_fail_with(error_message)?);
            self.resolved_target = resolved_target;
        }

        if has_agent_hung_up {
            return Ok(NextStep::Exit(RenewerExitReason::Stopped));
        }

        let mut netlink = self.resolved_target.open_netlink()?;
        let link = link::get_by_index(&mut netlink, self.link_index).or_fail_with(error_message)?;
        if link.is_none() {
            return Ok(NextStep::Exit(RenewerExitReason::Detached));
        }
        Ok(NextStep::KeepRenewing)
    }

    /// Looks the target up again by its namespace's cookie, if it was found that way before. Such a
    /// container was reached through one of its processes, and may outlive that process.
    fn find_target_again_by_netns_cookie(&self, ctx: &Context) -> Result<Option<ResolvedTarget>> {
        // A lookup by cookie sets `sandbox` in the resolved target, although the record has none.
        let was_found_by_cookie = self.resolved_target.sandbox.is_some();
        if !was_found_by_cookie {
            return Ok(None);
        }
        find_target_by_netns_cookie(ctx, &self.record)
    }

    /// Reloads the record from the store. Returns `false` if the record is missing, unfinished, or
    /// for another network namespace.
    fn reload_record(&mut self, ctx: &Context) -> Result<bool> {
        match ctx.registry()?.attachment(&self.record.owner)? {
            Some(stored)
                if !stored.is_unfinished() && stored.netns_cookie == self.record.netns_cookie =>
            {
                self.record = stored;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Applies a DHCPv4 lease. If its address is in use, another address is requested, and the DHCP
    /// client continues with the final lease.
    fn apply_dhcp4_lease(
        &mut self,
        ctx: &Context,
        lease: Dhcp4Lease,
        log: &dyn Fn(&str),
    ) -> Result<NextStep> {
        let offered_address = lease.address;
        let next_step = match self.apply_lease(ctx, &DynamicAddressResponse::V4(lease), log) {
            // After an address conflict, start DHCP over: the address may be free by the time the
            // server offers it again.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                log(&error.to_string());
                self.dhcp_client.set_v4_lease_to_renew(None)?;
                return Ok(NextStep::KeepRenewing);
            }
            result => result?,
        };
        if matches!(next_step, NextStep::Exit(_)) {
            return Ok(next_step);
        }

        let binding =
            self.record.leasing.leases_of_kind(LeaseKind::Dhcp).find_map(lease_to_dhcp4_binding);
        // If the offered address was declined, the record now has another address, and the DHCP
        // client must renew that one instead.
        if binding.is_some_and(|binding| binding.address != offered_address) {
            self.dhcp_client.set_v4_lease_to_renew(binding)?;
        }
        Ok(NextStep::KeepRenewing)
    }

    /// Applies and records new leases. Waits for the store if it is unreachable, because no other
    /// process renews these leases. Exits if the attachment no longer exists.
    fn apply_lease(
        &mut self,
        ctx: &Context,
        response: &DynamicAddressResponse,
        log: &dyn Fn(&str),
    ) -> Result<NextStep> {
        retry_while_store_unreachable(ctx, log, |ctx| {
            let _lock = ctx.lock_target(&self.record.owner.target)?;
            if !self.reload_record(ctx)? {
                return Ok(NextStep::Exit(RenewerExitReason::Detached));
            }

            let mut open_target = OpenTarget::open(ctx, &self.resolved_target, |_| Vec::new())?;
            let old_addresses: Vec<_> = self.record.leasing.addresses().copied().collect();
            self.record = obtain_and_apply_leases(
                ctx,
                &mut open_target,
                &self.record,
                &[],
                Some(response.clone()),
            )?;

            let has_same_addresses = self.record.leasing.addresses().eq(&old_addresses);
            let verb = if has_same_addresses { "renewed" } else { "changed" };
            let dev = &self.record.owner.ifname;
            for lease in self.record.leasing.leases_of_kind(response_to_lease_kind(response)) {
                let ip = lease.address.ip();
                let seconds = lease.seconds;
                log(&format!("{verb}: {dev}: {ip} for {seconds} s"));
            }
            for warning in ctx.take_warnings() {
                log(&warning);
            }
            Ok(NextStep::KeepRenewing)
        })
    }

    /// Removes a lease that has expired or been refused from the link and the record, unless
    /// another process has meanwhile leased a different IPv4 address.
    fn drop_lost_lease(&mut self, ctx: &Context, kind: LeaseKind) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        // The check for another address covers DHCPv4 leases only.
        let lost_binding =
            self.record.leasing.leases_of_kind(kind).find_map(lease_to_dhcp4_binding);
        let lost_address = lost_binding.map(|binding| binding.address);
        if !self.reload_record(ctx)? {
            return Ok(());
        }

        let current_binding = unexpired_leases(&self.record, kind).find_map(lease_to_dhcp4_binding);
        if let Some(binding) = current_binding
            && Some(binding.address) != lost_address
        {
            // Another process renewed the lease meanwhile and got a different address.
            return self.dhcp_client.set_v4_lease_to_renew(Some(binding));
        }

        if matches!(self.mode, RenewerMode::Agent(_)) && !self.record.leasing.is_released() {
            // An attachment that has neither leases nor `keep_renewed` looks as if the user had run
            // `dhcp release`, so set that flag before the lease is removed.
            self.record = save_keep_renewed_flag(ctx, &self.record, true)?;
        }

        let mut open_target = OpenTarget::open(ctx, &self.resolved_target, |_| Vec::new())?;
        self.record = remove_leases_from_link_and_record(
            ctx,
            &mut open_target,
            &self.record,
            &[kind],
            ServerNotice::None,
        )?;
        Ok(())
    }

    /// Releases the leases through the target's namespace, which this renewer still holds open.
    fn release_leases(&mut self, ctx: &Context) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        // The agent releases leases only if the record has `keep_renewed`. Other leases stay
        // reserved, so that the target gets the same address again.
        let is_process = matches!(self.mode, RenewerMode::Process);
        if self.reload_record(ctx)? && (is_process || self.record.leasing.keep_renewed) {
            self.record = release_leases_in_target(ctx, &self.resolved_target, &self.record)?;
        }
        Ok(())
    }
}

/// Returns whether finding the attachment's namespace normally requires querying a container
/// engine.
pub fn needs_engine_lookup(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_)) && record.sandbox.is_none()
}

/// Finds a container's namespace by its cookie, without querying the engine. The engine may have no
/// socket, or may keep the container locked while it starts.
pub fn find_target_by_netns_cookie(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<ResolvedTarget>> {
    if !needs_engine_lookup(record) || record.boot_id != ctx.boot_id()? || record.is_unfinished() {
        return Ok(None);
    }
    Ok(ResolvedTarget::find_by_netns_cookie(&record.owner.target, record.netns_cookie))
}

/// Returns the interface index of the record's link in its target, even if the container has
/// renamed the link.
pub fn find_link_index(
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<Option<u32>> {
    if let Ok(index) = link::require_index_by_name(
        &mut resolved_target.open_netlink()?,
        record.owner.ifname.as_str(),
    ) {
        return Ok(Some(index));
    }

    let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;
    Ok(find_attachment_link(record, &netns_state).map(|link| link.index))
}

fn start_dhcp_client(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
    link_index: u32,
) -> Result<DhcpRenewalClient> {
    let client = dhcp_client_identity(record);
    let wants = |kind| record.leasing.requested_kinds.contains(&kind);

    let host = client.by_nic.is_some().then(NetlinkSocket::open).transpose();
    let host = host.or_fail_with(|| "cannot open a netlink socket".into())?;
    let v4 = wants(LeaseKind::Dhcp).then(|| {
        let mut config = build_dhcp4_client_config(&client, &record.owner.ifname, link_index);
        config.is_ipvlan = host.is_some();
        let binding = unexpired_leases(record, LeaseKind::Dhcp).find_map(lease_to_dhcp4_binding);
        (config, binding)
    });

    let interrupt = &ctx.interrupt;
    resolved_target.netns.run_inside(|| {
        // DHCPv6 is sent from the link-local address, which a new link does not have at once.
        let mut v6 = None;
        if wants(LeaseKind::Dhcp6) {
            let deadline = Instant::now() + LINK_LOCAL_TIMEOUT;
            let source = slaac::wait_for_link_local_address(link_index, deadline, interrupt)?;
            let binding =
                unexpired_leases(record, LeaseKind::Dhcp6).find_map(lease_to_dhcp6_binding);
            v6 = Some((build_dhcp6_client_config(&client, link_index, source), binding));
        }
        DhcpRenewalClient::start(v4, v6, host)
    })?
}

fn unexpired_leases(
    record: &AttachmentRecord,
    kind: LeaseKind,
) -> impl Iterator<Item = &AddressLease> {
    record.leasing.leases_of_kind(kind).filter(|lease| !lease.is_expired(unix_now_secs()))
}

/// Runs `work` with a freshly opened shared store, or with the local copy while the store is
/// unreachable. A renewer outlives store outages, so it must choose again each time.
fn with_reopened_store<T>(ctx: &Context, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
    let mut config = ctx.records.config().clone();
    // Unless a shared store is configured, use this host's store server if it has one: that server
    // may have taken over the embedded store.
    config.remote = config.remote.or_else(|| SharedStoreConfig::for_local_member(&ctx.state_dir));

    // Read the fabric membership again: the host may have joined or left a fabric, and the fabric's
    // Raft voters may have changed.
    let membership = FabricMembership::read(&ctx.state_dir)?;
    let has_joined_or_left = config.fabric.is_some() != membership.is_some();
    // Without an external etcd, the fabric runs its own store.
    let uses_fabric_store = membership.as_ref().is_some_and(|membership| membership.etcd.is_none());
    if has_joined_or_left || uses_fabric_store {
        let remote = membership.map(|membership| {
            membership.shared_store_config(&ctx.state_dir, FabricFileName::Certificate)
        });
        config.remote = remote.transpose()?;
    }

    let records = netpipe_context::records::RecordStore::open(config, ctx.records.purpose());
    let ctx = ctx.with_record_store(records, ctx.interrupt.clone());
    let result = work(&ctx);
    ctx.records.refresh_local_copy(&result);
    result
}

/// Repeats `work` until the store is reachable and no other process holds the target's lock.
fn retry_while_store_unreachable<T>(
    ctx: &Context,
    log: &dyn Fn(&str),
    mut work: impl FnMut(&Context) -> Result<T>,
) -> Result<T> {
    loop {
        match with_reopened_store(ctx, &mut work) {
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                log(&format!("trying again: {error}"));
                ctx.interrupt.sleep_for(STORE_RETRY_DELAY)?;
            }
            result => return result,
        }
    }
}
