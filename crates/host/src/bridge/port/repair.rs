//! Tells `netpipe check`, `netpipe check --repair` and `netpipe gc` how to handle a NIC that
//! `netpipe bridge port add` has put into a bridge.
//!
//! The general procedure is in `lifecycle`. The host's network manager may go on configuring a NIC
//! whose addresses have moved; see `network_managers`. A repair moves any new address of the NIC to
//! the bridge too.

use super::add::{
    PortAddTrigger, enslave_nic_and_write_record, is_installed_as_recorded, plan_enslave_nic,
};
use super::delete::plan_moving_ip_config_back_to_nic;
use super::{NicPortAddRequest, network_managers, preconditions};
use crate::bridge::of_network;
use crate::bridge::recorded_vlans::apply_port_vlans_and_probe_for_loop;
use crate::lifecycle::{self, HostLifecycleRecord};
use crate::loop_detection::LoopCheck;
use netpipe_base::{Error, Result};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::Step;
use netpipe_plan::bridge_port::{
    NicPortSnapshot, plan_adding_nic_to_bridge, port_record_with_new_nic_config,
};
use netpipe_registry::lifecycle::{LifecyclePhase, RecordLifecycle};
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

impl HostLifecycleRecord for NicPortRecord {
    // Reported once an interrupted removal of the port has been finished.
    const REMOVED_MESSAGE: &'static str = "given back";

    fn lifecycle(&self) -> RecordLifecycle {
        self.lifecycle.clone()
    }

    fn with_lifecycle(&self, lifecycle: RecordLifecycle) -> Self {
        Self { lifecycle, ..self.clone() }
    }

    fn display_name(&self) -> String {
        format!("port {} of {}", self.nic, self.bridge)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<FileLock>> {
        ctx.lock_bridge_port_and_routes(&self.bridge, &self.nic)
    }

    fn finish_install(
        &self,
        ctx: &Context,
        executor: &mut Executor<'_>,
        is_new: bool,
    ) -> Result<()> {
        apply_port_vlans_and_probe_for_loop(
            ctx,
            executor,
            &self.bridge,
            LoopCheck::select_probe_mode_if_loop_possible(is_new),
        )
    }

    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, &self.bridge, &self.nic)?;
        // After a lost lease, the first step towards a working port is to take the NIC out of the
        // bridge.
        if network_managers::has_lost_dhcp_lease(self, &snapshot) {
            return plan_unbridging_nic_for_new_dhcp_lease(self, &snapshot);
        }

        // For an active record, also move the addresses and routes that the NIC has acquired since
        // the record was written. The record of an unfinished command is used unchanged.
        let updated_record = port_record_with_new_nic_config(self, &snapshot);
        let record = match &updated_record {
            Some(updated) if self.lifecycle.is_active() => updated,
            _ => self,
        };
        let gateway_check = None;
        Ok(plan_adding_nic_to_bridge(record, &snapshot, gateway_check))
    }

    fn plan_deletion(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, &self.bridge, &self.nic)?;
        // Rolling back an unfinished add keeps the NIC in the bridge if it was a port before.
        let leave_bridge = !self.was_port || self.lifecycle.phase() == LifecyclePhase::Leaving;
        Ok(plan_moving_ip_config_back_to_nic(self, &snapshot, leave_bridge))
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        // After a reboot, add the port anew, with whatever IP configuration the NIC has now.
        if self.lifecycle.boot_id != ctx.boot_id()? {
            let request = NicPortAddRequest {
                bridge: self.bridge.clone(),
                nic: self.nic.clone(),
                take_addresses: self.moved.is_some(),
                confirm_seconds: None,
                check_firewall: false,
            };
            return of_network::ensure_tenant_bridge_then_add_port(ctx, &self.bridge, || {
                enslave_nic_and_write_record(
                    ctx,
                    netlink,
                    &request,
                    Some(self),
                    PortAddTrigger::Repair,
                )
                .map(drop)
            });
        }

        of_network::ensure_tenant_bridge_then_add_port(ctx, &self.bridge, || {
            if let Some(name) = self.missing_links(netlink)?.first() {
                return Err(Error::failed(format!("`{name}` no longer exists"))
                    .with_hint("`netpipe gc` restores what it can"));
            }

            let snapshot =
                preconditions::read_bridge_and_nic(ctx, netlink, &self.bridge, &self.nic)?;
            if network_managers::has_lost_dhcp_lease(self, &snapshot) {
                let steps = plan_unbridging_nic_for_new_dhcp_lease(self, &snapshot)?;
                return run_steps_or_roll_back(ctx, netlink, &steps);
            }
            reenslave_nic_and_move_addresses(ctx, netlink, self, &snapshot)
        })
    }

    fn missing_links(&self, netlink: &mut NetlinkSocket) -> Result<Vec<IfName>> {
        let mut missing = Vec::new();
        for name in [&self.bridge, &self.nic] {
            if links::find(netlink, name)?.is_none() {
                missing.push(name.clone());
            }
        }
        Ok(missing)
    }

    fn gc_reason(
        &self,
        ctx: &Context,
        netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        lifecycle::reject_record_of_other_netns(ctx, self)?;
        // After a reboot, a missing link does not mean that the port is abandoned: the port is
        // waiting for a repair.
        if self.lifecycle.boot_id != ctx.boot_id()? {
            return Ok(None);
        }

        let missing = self.missing_links(netlink)?;
        Ok(match missing.first() {
            None => None,
            Some(name) if *name == self.bridge => {
                let is_waiting =
                    crate::ownership::find_unavailable_foreign_bridge_of_port(ctx, self)?.is_some();
                (!is_waiting).then_some("returned, the bridge no longer exists")
            }
            // Keep the record if the bridge holds the missing NIC's addresses. The NIC may have
            // been renamed or may return, so the addresses stay until the user removes the port.
            Some(_) if self.moved.is_some() => None,
            Some(_) => Some("released, the interface no longer exists"),
        })
    }
}

/// Makes the NIC a port again, and moves to the bridge any IP configuration that the NIC has
/// acquired since the record was written.
fn reenslave_nic_and_move_addresses(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Result<()> {
    let updated_record = port_record_with_new_nic_config(record, snapshot);
    if let Some(updated_record) = &updated_record {
        ctx.registry()?.update_record(record, updated_record)?;
    }

    let record = updated_record.as_ref().unwrap_or(record);
    if is_installed_as_recorded(record, snapshot) {
        return Ok(());
    }
    let gateway_check = None;
    let mut steps = plan_enslave_nic(record, snapshot, gateway_check);
    // Someone may have taken the NIC out to give it an address. With `--take-address`, that moves too.
    if record.moved.is_none() {
        steps = crate::bridge::host_paths::make_repair_steps_keep_host_online(ctx, steps)?;
    }
    run_steps_or_roll_back(ctx, netlink, &steps)
}

/// Plans taking the NIC out of the bridge, so that its DHCP client can get a new lease. Fails if the
/// NIC is already out and still waits for that lease.
fn plan_unbridging_nic_for_new_dhcp_lease(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Result<Vec<Step>> {
    if !snapshot.is_nic_in_bridge() {
        return Err(network_managers::waiting_for_manager_error(record, "the network manager"));
    }
    let leave_bridge = true;
    Ok(plan_moving_ip_config_back_to_nic(record, snapshot, leave_bridge))
}
