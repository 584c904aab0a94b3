//! The `netpipe fabric status` command, which probes the fabric's hosts and prints the result.
//!
//! A tunnel can pass small packets and still lose large ones, so each host is probed with a small
//! ping, a full-size ping and a TCP segment. A problem of the fabric itself is a *fault*, which
//! makes the command fail. Other problems of the hosts are shown as warnings.

use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::StoreAccessMode;
use netpipe_fabric::not_in_fabric_error;
use netpipe_host::setup::SetupPaths;
use netpipe_observe::fabric::{self as fabric_view, FabricHostStatus, FabricStatus};
use netpipe_observe::health::HealthReport;
use netpipe_spec::escape_and_truncate;
use netpipe_sys::signal::Interrupt;

pub fn probe_and_print_fabric_status(global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
    let mut ctx = global.build_context(StoreAccessMode::Report, Interrupt::default())?;
    let membership = &*ctx.membership.clone().ok_or_else(not_in_fabric_error)?;

    let result = HealthReport::run_checks_until_fabric_settles(
        global,
        &mut ctx,
        &SetupPaths::for_this_host(),
    )
    .and_then(|health| fabric_status_from_report(health, &membership.name));
    let status = result.map_err(|error| {
        netpipe_fabric::query_removal_via_cert_renewal(&ctx.state_dir, membership).unwrap_or(error)
    })?;

    // The store closes the connections of a removed host, so check whether an apparent outage is
    // really this host's removal.
    if !status.store_answers
        && let Some(removal) =
            netpipe_fabric::sync_ca_and_detect_own_removal(&ctx.state_dir, membership)
    {
        return Err(removal);
    }

    print_fabric_status(&status, &membership.name, out);
    match status.faults.len() {
        0 => Ok(()),
        1 => Err(Error::failed("the fabric has a fault")),
        count => Err(Error::failed(format!("the fabric has {count} faults"))),
    }
}

/// Extracts the fabric's status from a health report. Problems that are not faults of the fabric
/// are added to the status as warnings, unless they merely result from another problem.
fn fabric_status_from_report(health: HealthReport, local_host: &str) -> Result<FabricStatus> {
    let mut other_problems = health.root_causes();
    let mut status = health.fabric.ok_or_else(not_in_fabric_error)??;
    other_problems.retain(|problem| problem.is_problem() && !status.faults.contains(problem));

    for mut problem in other_problems {
        problem.detail = problem.detail_prefixed_with_remote_host(local_host);
        status.warnings.push(problem.with_default_host(local_host));
    }
    Ok(status)
}

fn print_fabric_status(status: &FabricStatus, local_host: &str, out: &ConsolePrinter) {
    out.print_json(status);

    let FabricStatus { transport, port, mtu, store, hosts, faults, .. } = status;
    let port_text = port.map_or_default(|port| format!(" at UDP port {port}"));
    out.print_line(&format!("fabric over {transport}{port_text}, MTU {mtu}; store: {store}"));
    let header = split_column_names("HOST ADDRESS ROLE AGENT SMALL FULL TCP RTT MTU");
    out.print_table(&header, hosts.iter().map(|host| format_host_row(out, host)));

    for finding in faults {
        let host = escape_and_truncate(finding.host.as_deref().unwrap_or(local_host));
        out.print_line(&format!("{host}: {}\n  hint: {}", finding.detail, finding.fix_hint()));
    }
    for finding in &status.warnings {
        out.print_warning(&format!("{}; {}", finding.detail, finding.fix_hint()));
    }
}

fn format_host_row(out: &ConsolePrinter, host: &FabricHostStatus) -> Vec<String> {
    let format_flag = |flag: Option<bool>, yes, no| match flag {
        Some(true) => out.colourize(StatusColour::Good, yes),
        Some(false) => out.colourize(StatusColour::Bad, no),
        None => "-".into(),
    };
    let format_probe = |select: fn(fabric_view::HostTunnelProbeResult) -> bool| {
        format_flag(host.probe.map(select), "ok", "lost")
    };

    let nat_text = match &host.relay {
        Some(relay) => format!(" (NAT, through {})", escape_and_truncate(relay)),
        None if host.behind_nat => " (NAT)".into(),
        None => String::new(),
    };
    let role = if host.drained {
        format!("{} ({})", host.role.as_str(), out.colourize(StatusColour::Warn, "drained"))
    } else {
        host.role.as_str().into()
    };
    let round_trip = match host.probe.and_then(|probe| probe.round_trip_ms) {
        Some(ms) => format!("{ms:.2} ms"),
        None if host.this_host => "here".into(),
        None => "-".into(),
    };

    vec![
        escape_and_truncate(&host.name),
        format!("{}{}", host.address, nat_text),
        role,
        format_flag(host.agent, "running", "none"),
        format_probe(|probe| probe.small),
        format_probe(|probe| probe.full),
        format_probe(|probe| probe.tcp),
        round_trip,
        host.mtu.to_string(),
    ]
}
