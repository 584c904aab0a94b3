//! The work of a lease holder: it renews leases and applies the servers' changes.

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::{
    obtain_and_apply_leases, release_leases_in_target, remove_leases_from_link_and_record,
    response_to_lease_kind, save_keep_renewed_flag,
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
use netpipe_lookup::target::TargetExitWatch;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::lease::dhcp_client_identity;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_sys::dhcp::{Dhcp4Lease, DhcpOrSlaacResult};
use netpipe_sys::dhcp_renewal::{DhcpClientEvent, DhcpRenewalClient};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::{link, slaac};

/// The pause before retrying an unreachable store.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RenewerExitReason {
    Gone,
    /// The attachment was detached, or its link deleted.
    Detached,
    Stopped,
}

pub enum RenewerMode {
    /// A process for this attachment alone. It releases the leases when a signal ends it.
    Process,
    /// A thread of the agent. It ends when the other end of this nonblocking socket is closed, and
    /// leaves the leases to its successor.
    Agent(UnixStream),
}

/// Whether the usual way to an attachment's namespace is to ask an engine.
pub fn needs_engine_lookup(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_)) && record.sandbox.is_none()
}

/// A container's place, found by the cookie of its namespace. Its engine may have no socket, or keep the
/// container locked while it starts.
pub fn find_target_by_netns_cookie(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<ResolvedTarget>> {
    if !needs_engine_lookup(record) || record.boot_id != ctx.boot_id()? || record.is_unfinished() {
        return Ok(None);
    }
    Ok(ResolvedTarget::find_by_netns_cookie(
        &record.owner.target,
        record.netns_cookie,
    ))
}

/// The index of the record's link in its target, which may have renamed the link.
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
    let (inside, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;
    Ok(find_attachment_link(record, &inside).map(|link| link.index))
}

/// The state of a running holder.
pub struct LeaseRenewer {
    holder: RenewerMode,
    place: ResolvedTarget,
    record: AttachmentRecord,
    link: u32,
    keeper: DhcpRenewalClient,
    target: TargetExitWatch,
    links: LinkMonitor,
}

impl LeaseRenewer {
    pub fn start(
        ctx: &Context,
        holder: RenewerMode,
        resolved_target: ResolvedTarget,
        record: AttachmentRecord,
    ) -> Result<Self> {
        let cannot = || format!("cannot watch `{}`", record.owner.target);
        let target = resolved_target.watch_for_exit().or_fail_with(cannot)?;
        let dev = &record.owner.ifname;
        let links = resolved_target
            .netns
            .run_inside(LinkMonitor::subscribe)?
            .or_fail_with(cannot)?;
        let link = find_link_index(&resolved_target, &record)?
            .ok_or_else(|| Error::failed(format!("the link `{dev}` does not exist")))?;
        let client = dhcp_client_identity(&record);
        let asks = |kind| record.leasing.asks.contains(&kind);
        let valid = |kind| {
            let all = record.leasing.leases_of_kind(kind);
            all.filter(|lease| !lease.is_expired(unix_now_secs()))
        };
        let v4 = asks(LeaseKind::Dhcp).then(|| {
            let held = valid(LeaseKind::Dhcp).find_map(lease_to_dhcp4_binding);
            (build_dhcp4_client_config(&client, dev, link), held)
        });
        let interrupt = &ctx.interrupt;
        let keeper = resolved_target.netns.run_inside(|| {
            let v6 = if asks(LeaseKind::Dhcp6) {
                let end = Instant::now() + Duration::from_secs(10);
                let source = slaac::wait_for_link_local_address(link, end, interrupt)?;
                let held = valid(LeaseKind::Dhcp6).find_map(lease_to_dhcp6_binding);
                Some((build_dhcp6_client_config(&client, link, source), held))
            } else {
                None
            };
            DhcpRenewalClient::start(v4, v6)
        })??;
        Ok(Self {
            holder,
            place: resolved_target,
            record,
            link,
            keeper,
            target,
            links,
        })
    }

    /// Renews the leases until the target ends, the link goes, or the holder is stopped. `tell` gets
    /// one line for each event.
    pub fn run_renewal_loop(
        mut self,
        ctx: &Context,
        tell: &dyn Fn(&str),
    ) -> Result<RenewerExitReason> {
        tell(&self.format_status_line());
        let is_process = matches!(self.holder, RenewerMode::Process);
        let ended = loop {
            match self.handle_next_event(ctx, tell) {
                Ok(None) => {}
                Ok(Some(end)) => break Ok(end),
                Err(error) if is_process && matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                    ctx.interrupt.clear_received_signal();
                    break Ok(RenewerExitReason::Stopped);
                }
                Err(error) => break Err(error),
            }
        };
        let may_release = match ended {
            Ok(RenewerExitReason::Detached) => false,
            // A server may give a released address away, and a container expects it back at its next start.
            Ok(RenewerExitReason::Gone) => {
                !matches!(self.record.owner.target, Target::Container(_))
            }
            Ok(RenewerExitReason::Stopped) | Err(_) => is_process,
        };
        if may_release {
            with_reopened_store(ctx, |ctx| self.release_leases(ctx))?;
        }
        ended
    }

    fn format_status_line(&self) -> String {
        let owner = &self.record.owner;
        let each = self.record.leasing.leases.iter();
        let each: Vec<_> = each.map(|lease| lease.address.to_string()).collect();
        format!(
            "holding: {} {} with {}",
            owner.target,
            owner.ifname,
            if each.is_empty() {
                "nothing yet".to_owned()
            } else {
                each.join(",")
            }
        )
    }

    /// Waits for the next event and handles it.
    fn handle_next_event(
        &mut self,
        ctx: &Context,
        tell: &dyn Fn(&str),
    ) -> Result<Option<RenewerExitReason>> {
        let mut watched: Vec<BorrowedFd<'_>> = vec![self.target.as_fd(), self.links.as_fd()];
        if let RenewerMode::Agent(stop) = &self.holder {
            watched.push(stop.as_fd());
        }
        let netns = &self.place.netns;
        let keeper = &mut self.keeper;
        let interrupt = &ctx.interrupt;
        let event = netns.run_inside(|| keeper.run_until_event(&watched, interrupt))??;
        let dev = self.record.owner.ifname.clone();
        match event {
            DhcpClientEvent::Woken => return self.poll_exit_reason(ctx),
            DhcpClientEvent::Given4(given) => return self.apply_dhcp4_lease(ctx, given, tell),
            DhcpClientEvent::Given6(given) => {
                return self.apply_lease(ctx, &DhcpOrSlaacResult::V6(given), tell);
            }
            DhcpClientEvent::Lost4 => retry_while_store_unreachable(ctx, tell, |ctx| {
                self.drop_lost_lease(ctx, LeaseKind::Dhcp)
            })?,
            DhcpClientEvent::Lost6 => retry_while_store_unreachable(ctx, tell, |ctx| {
                self.drop_lost_lease(ctx, LeaseKind::Dhcp6)
            })?,
        }
        tell(&format!("{dev}: the lease ended, requesting another one"));
        Ok(None)
    }

    /// Checks that the target and the link still exist, and that the holder is still wanted.
    fn poll_exit_reason(&mut self, ctx: &Context) -> Result<Option<RenewerExitReason>> {
        self.target.discard_events();
        let cannot = || "cannot look at the links of the target".to_owned();
        self.links.discard_pending_events().or_fail_with(cannot)?;
        if !self.place.still_has_same_netns() {
            // A container that was found by one of its processes may outlive that process.
            let is_by_cookie = self.place.sandbox.is_some();
            let other = is_by_cookie.then(|| find_target_by_netns_cookie(ctx, &self.record));
            let Some(place) = other.transpose()?.flatten() else {
                return Ok(Some(RenewerExitReason::Gone));
            };
            (self.target, self.place) = (place.watch_for_exit().or_fail_with(cannot)?, place);
        }
        if let RenewerMode::Agent(stop) = &mut self.holder
            && !stop
                .read(&mut [0])
                .is_err_and(|why| why.kind() == io::ErrorKind::WouldBlock)
        {
            return Ok(Some(RenewerExitReason::Stopped));
        }
        let mut netlink = self.place.open_netlink()?;
        let found = link::get_by_index(&mut netlink, self.link).or_fail_with(cannot)?;
        Ok(found.is_none().then_some(RenewerExitReason::Detached))
    }

    /// Reloads the record, and returns whether it is still the held one.
    fn reload_record(&mut self, ctx: &Context) -> Result<bool> {
        match ctx.registry()?.attachment(&self.record.owner)? {
            Some(now) if !now.is_unfinished() && now.netns_cookie == self.record.netns_cookie => {
                self.record = now;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Applies a DHCPv4 lease. If its address is in use, another is requested, and the keeper
    /// continues with the final one.
    fn apply_dhcp4_lease(
        &mut self,
        ctx: &Context,
        given: Dhcp4Lease,
        tell: &dyn Fn(&str),
    ) -> Result<Option<RenewerExitReason>> {
        let address = given.address;
        match self.apply_lease(ctx, &DhcpOrSlaacResult::V4(given), tell) {
            // The address may be free by the time the server offers it again.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                tell(&error.to_string());
                self.keeper.set_v4_binding(None)?;
                return Ok(None);
            }
            Ok(None) => {}
            ended => return ended,
        }
        let held = self
            .record
            .leasing
            .leases_of_kind(LeaseKind::Dhcp)
            .find_map(lease_to_dhcp4_binding);
        if held.is_some_and(|held| held.address != address) {
            self.keeper.set_v4_binding(held)?;
        }
        Ok(None)
    }

    /// Records new leases, waiting for the store if need be, because no other process renews them.
    fn apply_lease(
        &mut self,
        ctx: &Context,
        given: &DhcpOrSlaacResult,
        tell: &dyn Fn(&str),
    ) -> Result<Option<RenewerExitReason>> {
        retry_while_store_unreachable(ctx, tell, |ctx| {
            let _lock = ctx.lock_target(&self.record.owner.target)?;
            if !self.reload_record(ctx)? {
                return Ok(Some(RenewerExitReason::Detached));
            }
            let mut site = OpenTarget::open(ctx, &self.place, |_| Vec::new())?;
            let before: Vec<_> = self.record.leasing.addresses().copied().collect();
            self.record =
                obtain_and_apply_leases(ctx, &mut site, &self.record, &[], Some(given.clone()))?;
            let is_same = self.record.leasing.addresses().eq(&before);
            let verb = if is_same { "renewed" } else { "changed" };
            let dev = &self.record.owner.ifname;
            for lease in self
                .record
                .leasing
                .leases_of_kind(response_to_lease_kind(given))
            {
                let ip = lease.address.ip();
                let seconds = lease.seconds;
                tell(&format!("{verb}: {dev}: {ip} for {seconds} s"));
            }
            ctx.take_warnings().iter().for_each(|warning| tell(warning));
            Ok(None)
        })
    }

    fn drop_lost_lease(&mut self, ctx: &Context, kind: LeaseKind) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        let kept = |record: &AttachmentRecord| {
            record
                .leasing
                .leases_of_kind(kind)
                .find_map(lease_to_dhcp4_binding)
        };
        let had = kept(&self.record).map(|held| held.address);
        if self.reload_record(ctx)? {
            let valid = |lease: &&AddressLease| !lease.is_expired(unix_now_secs());
            let now = self
                .record
                .leasing
                .leases_of_kind(kind)
                .filter(valid)
                .find_map(lease_to_dhcp4_binding);
            if let Some(other) = now.filter(|held| Some(held.address) != had) {
                // Another process renewed it meanwhile and got a different address.
                return self.keeper.set_v4_binding(Some(other));
            }
            if matches!(self.holder, RenewerMode::Agent(_)) && !self.record.leasing.is_released() {
                // Otherwise the record would look like one after `dhcp release`.
                self.record = save_keep_renewed_flag(ctx, &self.record, true)?;
            }
            let mut site = OpenTarget::open(ctx, &self.place, |_| Vec::new())?;
            self.record =
                remove_leases_from_link_and_record(ctx, &mut site, &self.record, &[kind], false)?;
        }
        Ok(())
    }

    /// Releases the leases through the namespace, which is still held open.
    fn release_leases(&mut self, ctx: &Context) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        // A lease that nobody asked to hold waits for its target, which then gets the same address.
        let is_process = matches!(self.holder, RenewerMode::Process);
        if self.reload_record(ctx)? && (is_process || self.record.leasing.held) {
            self.record = release_leases_in_target(ctx, &self.place, &self.record)?;
        }
        Ok(())
    }
}

/// Runs `work` on the shared store, or on the local copy while that is away. A holder outlives
/// outages, so it chooses each time.
fn with_reopened_store<T>(ctx: &Context, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
    let mut config = ctx.records.config().clone();
    // A member on this host may have taken the embedded store over.
    config.remote = config
        .remote
        .or_else(|| SharedStoreConfig::for_local_member(&ctx.state_dir));
    // The host may have joined or left a fabric, and its voters change.
    let now = FabricMembership::read(&ctx.state_dir)?;
    if config.fabric.is_some() != now.is_some()
        || now.as_ref().is_some_and(|own| own.etcd.is_none())
    {
        let remote =
            now.map(|own| own.shared_store_config(&ctx.state_dir, FabricFileName::Certificate));
        config.remote = remote.transpose()?;
    }
    let records = netpipe_context::records::RecordStore::open(config, ctx.records.purpose());
    let ctx = ctx.with_record_store(records, ctx.interrupt.clone());
    let done = work(&ctx);
    ctx.records.refresh_local_copy(&done);
    done
}

/// Repeats an operation until the store answers and no other process works on the target.
fn retry_while_store_unreachable<T>(
    ctx: &Context,
    tell: &dyn Fn(&str),
    mut work: impl FnMut(&Context) -> Result<T>,
) -> Result<T> {
    loop {
        match with_reopened_store(ctx, &mut work) {
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                tell(&format!("trying again: {error}"));
                ctx.interrupt.sleep_for(STORE_RETRY_DELAY)?;
            }
            done => return done,
        }
    }
}
