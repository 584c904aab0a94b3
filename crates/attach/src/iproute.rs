//! Runs `ip route`, `ip rule` or `tc` in a target, and records what the program has changed of
//! netpipe's own settings, so that no repair reverts it.

use std::ffi::OsString;
use std::net::IpAddr;
use std::process::ExitStatus;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::netns_exec;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{iproute_edits, shaping};
use netpipe_registry::iproute_edits::{IprouteEdits, RouteEdit};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, RouteSpec};

/// The words with which iproute2 changes something. It accepts any prefix of each.
const CHANGING_WORDS: [&str; 11] = [
    "add", "append", "change", "chg", "delete", "flush", "prepend", "replace", "restore", "-batch",
    "--batch",
];

/// Returns `false` if the command surely changes nothing, such as `tc monitor`, which must hold no
/// lock.
pub fn may_change_settings(command: &[OsString]) -> bool {
    let is_changing = |word: &str| CHANGING_WORDS.iter().any(|full| full.starts_with(word));
    command.iter().filter_map(|word| word.to_str()).any(is_changing)
}

/// Runs `command` under the locks of the namespace's attachments, so that no repair sees its changes
/// before they are recorded.
pub fn run_ip_or_tc_and_record_edits(
    ctx: &Context,
    target: &ResolvedTarget,
    command: &[OsString],
) -> Result<ExitStatus> {
    let unlocked_records = list_attachments_in_netns(ctx, target)?;
    let _locks = ctx.lock_targets(unlocked_records.iter().map(|record| &record.owner.target))?;
    let records = list_attachments_in_netns(ctx, target)?;

    let read_state = || NetnsSnapshot::read(&target.netns, |_| Vec::new()).map(|(state, _)| state);
    let before = read_state()?;
    let status = netns_exec::run_program_in_netns(ctx, target, command)?;
    // A program that fails may have made some of its changes.
    let after = read_state()?;

    for record in records.iter().filter(|record| !record.is_unfinished()) {
        let mut edited = record.clone();
        edited.iproute_edits = iproute_edits::compute_edits(record, &records, &before, &after);
        let [old_mismatch, new_mismatch] = [&before, &after].map(|state| {
            shaping::find_qdisc_mismatch(record, state.link(&record.owner.ifname)?, state)
        });
        if old_mismatch != new_mismatch {
            edited.iproute_edits.has_changed_qdiscs = new_mismatch.is_some();
        }

        if edited != *record {
            let result = ctx.registry()?.update_attachment(record, &edited);
            result.map_err(|error| {
                error.with_hint("the change was made, but is not recorded, so a repair reverts it")
            })?;
        }
    }
    Ok(status)
}

/// The namespace may have several names, such as a container's and `pid:N`.
fn list_attachments_in_netns(
    ctx: &Context,
    target: &ResolvedTarget,
) -> Result<Vec<AttachmentRecord>> {
    let boot_id = ctx.boot_id()?;
    let cookie = target.netns.cookie()?;
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| record.is_in_netns(boot_id, cookie));
    Ok(records)
}

/// Lets a repeated command restore the routes and the shaping that it names. A pipework script starts
/// from scratch, because it goes on to repeat its `pipework route`.
pub(crate) fn drop_edits_of_requested_settings(request: &AttachRequest, edits: &mut IprouteEdits) {
    if request.is_from_pipework {
        *edits = IprouteEdits::default();
        return;
    }

    drop_edits_of_requested_routes(request, edits);
    edits.has_changed_qdiscs &= request.shape.is_none();
}

/// Returns whether the request names a route that has been edited since.
pub fn requests_edited_route(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let mut edits = record.iproute_edits.clone();
    drop_edits_of_requested_routes(request, &mut edits);
    edits != record.iproute_edits
}

pub(crate) fn drop_edits_of_requested_routes(request: &AttachRequest, edits: &mut IprouteEdits) {
    let gateways = request.all_gateways();
    edits.routes.retain(|edit| {
        let has_family = |gateway: &IpAddr| gateway.is_ipv4() == edit.destination.is_ipv4();
        let is_default = edit.table.is_none() && edit.destination.prefix() == 0;
        let names_default = request.default_route || gateways.iter().any(has_family);
        let mut routes = request.routes.iter();
        let is_named =
            routes.any(|route| (route.table, route.destination) == (edit.table, edit.destination));
        !(is_named || is_default && names_default)
    });
    edits
        .deleted_rules
        .retain(|rule| request.routes.iter().all(|route| route.table != Some(rule.table)));
}

/// Drops the edits of the routes and the shaping that `record` sets otherwise than `previous`.
pub(crate) fn drop_edits_of_changed_settings(
    previous: &AttachmentRecord,
    record: &mut AttachmentRecord,
) {
    let mut edits = std::mem::take(&mut record.iproute_edits);
    let records = [previous, &*record];
    edits.routes.retain(|edit| {
        let [old, new] = records.map(|record| collect_settings_of_edited_route(record, edit));
        old == new
    });
    edits.deleted_rules.retain(|rule| {
        let [old, new] = records.map(|record| {
            let routes = record.routes.iter();
            routes.filter(|route| route.table == Some(rule.table)).collect::<Vec<_>>()
        });
        old == new
    });
    edits.has_changed_qdiscs &= previous.shape == record.shape;
    record.iproute_edits = edits;
}

/// The settings of an attachment that decide its route to one destination.
#[derive(PartialEq)]
struct RouteSettings {
    routes: Vec<RouteSpec>,
    gateways: Vec<IpAddr>,
    is_default_route: bool,
    is_own_subnet: bool,
}

fn collect_settings_of_edited_route(record: &AttachmentRecord, edit: &RouteEdit) -> RouteSettings {
    let RouteEdit { destination, table, .. } = *edit;
    let is_default = destination.prefix() == 0;
    let mut routes = record.routes.clone();
    routes.retain(|route| (route.table, route.destination) == (table, destination));
    let mut gateways = record.gateways.clone();
    gateways.retain(|gateway| is_default && gateway.is_ipv4() == destination.is_ipv4());
    let mut subnets = record.addresses.iter().map(|ip| (ip.network(), ip.prefix()));
    RouteSettings {
        routes,
        gateways,
        is_default_route: is_default && record.default_route,
        is_own_subnet: subnets
            .any(|subnet| subnet == (destination.network(), destination.prefix())),
    }
}
