//! Plans and applies the change from an attachment's old leases to its new ones.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::lease_fallback;
use super::validate::{LeaseValidator, response_to_valid_leases};
use crate::link::{displaced_config, nic_side};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::{Step, lease as plan, lease_dependent_routes, update};
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::{AttachmentRecord, RecordState};
use netpipe_sys::dhcp::DynamicAddressResponse;

fn responses_to_validated_leases(
    ctx: &Context,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    responses: &[DynamicAddressResponse],
) -> Result<Vec<AddressLease>> {
    let validator = LeaseValidator {
        record,
        netns_state,
        accepts_default_routes: plan::accepts_offered_default_per_family(record, netns_state),
    };

    let mut valid_leases: Vec<AddressLease> = Vec::new();
    for response in responses {
        let (leases, warnings) = response_to_valid_leases(&validator, response)?;
        for warning in warnings {
            ctx.warn(warning);
        }
        for lease in leases {
            // Skip duplicates: a DHCPv6 address may also be in a prefix that routers advertise.
            let has_same_ip = |other: &AddressLease| other.address.ip() == lease.address.ip();
            if !valid_leases.iter().any(has_same_ip) {
                valid_leases.push(lease);
            }
        }
    }
    Ok(valid_leases)
}

/// The changes to an attachment when its leases of some kinds are replaced.
pub(super) struct LeaseUpdate {
    pub(super) after: AttachmentRecord,
    pub(super) steps: Vec<Step>,
    pub(super) new_ips: Vec<IpAddr>,
    /// The addresses to free after the commit.
    pub(super) freed_addresses: Vec<IpNetwork>,
    /// Whether only the addresses' lifetimes are updated, because the container manages its network
    /// configuration itself.
    is_lifetime_only: bool,
}

impl LeaseUpdate {
    /// Plans the replacement of the record's leases of `kinds` by `new_leases`. Leases of other
    /// kinds stay.
    pub(super) fn plan(
        record: &AttachmentRecord,
        kinds: &[LeaseKind],
        new_leases: Vec<AddressLease>,
        netns_state: &NetnsSnapshot,
    ) -> Result<Self> {
        let leases = record.leasing.leases.iter().cloned();
        let (old_leases, other_leases): (Vec<AddressLease>, Vec<AddressLease>) =
            leases.partition(|lease| kinds.contains(&lease.kind));
        let is_lifetime_only =
            should_only_extend_lease_lifetimes(record, &old_leases, &new_leases, netns_state);

        // Plan the steps only from the old leases whose address is on the link: a recreated link
        // has none of them yet.
        let mut old_on_link = old_leases.clone();
        old_on_link.retain(|lease| plan::is_leased_address_on_link(record, lease, netns_state));
        let old_and_new =
            plan::LeaseTransition { record, old: &old_on_link, new: &new_leases, netns_state };
        let target_steps = if is_lifetime_only {
            old_and_new.plan_extending_address_lifetimes(unix_now_secs())
        } else {
            old_and_new.plan_steps(unix_now_secs())?
        };

        let mut after = record.clone();
        after.leasing.leases = other_leases;
        after.leasing.leases.extend(new_leases);
        after.leasing.leases.sort_by_key(|lease| lease.kind);

        // The host's side, such as port security, depends on the link's addresses, so it is updated
        // first.
        let mut steps = update::plan_host_side_attachment_update(Some(record), &after)?;
        steps.extend(target_steps);
        Ok(Self {
            new_ips: list_leased_ips_needing_reservation(record, &after),
            freed_addresses: list_dropped_addresses(&old_leases, &after),
            after,
            steps,
            is_lifetime_only,
        })
    }

    /// Runs the steps once the addresses are reserved, and announces the leased addresses. Returns
    /// the updated record and the addresses to free.
    pub(super) fn apply(
        self,
        executor: &mut Executor<'_>,
        host_route_steps: &[Step],
    ) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
        executor.run_steps(&self.steps)?;
        executor.run_steps(host_route_steps)?;
        if let Some(step) = self.plan_leased_address_announcement() {
            executor.run_steps(&[step])?;
        }
        Ok((self.after, self.freed_addresses))
    }

    fn plan_leased_address_announcement(&self) -> Option<Step> {
        let leased_ips: Vec<IpAddr> = self.after.leasing.addresses().map(|ip| ip.ip()).collect();
        let should_announce = self.after.should_announce_addresses()
            && !leased_ips.is_empty()
            && !self.is_lifetime_only;
        should_announce.then(|| Step::Announce {
            dev: self.after.owner.ifname.clone(),
            port: self.after.host_ifname.clone(),
            mac: self.after.mac,
            addresses: leased_ips,
        })
    }
}

/// A container with `NET_ADMIN`, such as a VPN client, may have changed its routes, and a renewal
/// that says nothing new should not undo that.
fn should_only_extend_lease_lifetimes(
    record: &AttachmentRecord,
    old: &[AddressLease],
    new: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> bool {
    if !netns_state.is_self_managed || record.is_unfinished() {
        return false;
    }
    renews_same_unexpired_addresses(old, new) && !has_new_router(record, old, new, netns_state)
}

fn list_dropped_addresses(old: &[AddressLease], after: &AttachmentRecord) -> Vec<IpNetwork> {
    let is_kept = |ip| after.addresses_of_both_link_ends().any(|address| address.ip() == ip);
    old.iter().map(|lease| lease.address).filter(|address| !is_kept(address.ip())).collect()
}

/// Returns the addresses of `after` that are not yet reserved for `before`. The addresses of a
/// replaced attachment stay reserved until the replacement is complete.
fn list_leased_ips_needing_reservation(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Vec<IpAddr> {
    let replaced =
        before.replaces.iter().flat_map(|previous| previous.addresses_of_both_link_ends());
    let reserved_ips: Vec<IpAddr> =
        before.addresses_of_both_link_ends().chain(replaced).map(IpNetwork::ip).collect();
    after
        .addresses_of_both_link_ends()
        .map(IpNetwork::ip)
        .filter(|ip| !reserved_ips.contains(ip))
        .collect()
}

/// Returns whether the new leases name a different router than the old ones, while the link's
/// default route still uses the old router.
fn has_new_router(
    record: &AttachmentRecord,
    old: &[AddressLease],
    new: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> bool {
    let [old_router, new_router] =
        [old, new].map(|leases| leases.iter().find_map(|lease| lease.default_via));
    let link_index = netns_state.link(&record.owner.ifname).map(|link| link.index);
    let mut defaults = netns_state
        .routes
        .iter()
        .filter(|route| route.is_default() && Some(route.link) == link_index);
    old_router != new_router && defaults.any(|route| route.gateway == old_router)
}

/// Returns whether `new` renews exactly the leases of `old` that are still valid.
fn renews_same_unexpired_addresses(old: &[AddressLease], new: &[AddressLease]) -> bool {
    let valid = old.iter().filter(|lease| !lease.is_expired(unix_now_secs()));
    let addresses = |lease: &AddressLease| lease.address;
    !new.is_empty() && valid.map(addresses).eq(new.iter().map(addresses))
}

/// Plans the changes that new leases cause, and the steps that add the shim's routes to the leased
/// addresses.
pub(super) fn plan_update_from_responses(
    ctx: &Context,
    executor: &mut Executor<'_>,
    netns_state: &NetnsSnapshot,
    record: &AttachmentRecord,
    responses: &[DynamicAddressResponse],
    reused_leases: &[AddressLease],
) -> Result<(LeaseUpdate, Vec<Step>)> {
    let kinds: Vec<LeaseKind> = responses.iter().map(response_to_lease_kind).collect();
    let mut new_leases = responses_to_validated_leases(ctx, record, netns_state, responses)?;
    // A reused lease must not count as fresh, so it keeps its original expiry.
    lease_fallback::backdate_reused_leases(ctx, record, &mut new_leases, reused_leases);
    for error in lease_dependent_routes::unreachable_gateway_errors(record, &new_leases) {
        // A route's gateway is unreachable with these leases. Fail an attach, which must succeed
        // completely or not at all, even if it extends or replaces an attachment. In a renewal or a
        // repair only warn, so that the attachment survives a move to another subnet.
        if record.state == RecordState::Pending && !record.restoring {
            return Err(error);
        }
        ctx.warn(format!("left out: {error}"));
    }

    let mut lease_update = LeaseUpdate::plan(record, &kinds, new_leases, netns_state)?;
    let leased_addresses: Vec<IpNetwork> =
        lease_update.after.leasing.addresses().copied().collect();
    let host_route_steps = nic_side::plan_shim_routes(
        executor.host_netlink(),
        &lease_update.after,
        &leased_addresses,
    )?;
    // Save the routes and sysctls that the new leases override, so that a detach restores them.
    let displaced =
        displaced_config::collect_settings_overwritten_by_steps(record, &lease_update.steps);
    lease_update.after.saved =
        displaced_config::merge_saved_netns_settings(&record.saved, displaced);
    Ok((lease_update, host_route_steps))
}

pub(super) fn response_to_lease_kind(response: &DynamicAddressResponse) -> LeaseKind {
    match response {
        DynamicAddressResponse::V4(_) => LeaseKind::Dhcp,
        DynamicAddressResponse::V6(_) => LeaseKind::Dhcp6,
        DynamicAddressResponse::Slaac(_) => LeaseKind::Slaac,
    }
}
