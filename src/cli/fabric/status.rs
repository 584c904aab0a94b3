//! `netpipe fabric status`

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
    let own = &*ctx.membership.clone().ok_or_else(not_in_fabric_error)?;
    let found = HealthReport::collect_when_settled(global, &mut ctx, &SetupPaths::for_this_host())
        .and_then(|health| {
            let mut others = health.root_causes();
            let mut status = health.fabric.ok_or_else(not_in_fabric_error)??;
            others.retain(|one| one.is_problem() && !status.faults.contains(one));
            for mut one in others {
                one.detail = one.detail_with_remote_host(&own.name);
                status.warnings.push(one.with_default_host(&own.name));
            }
            Ok(status)
        });
    let status = found.map_err(|error| {
        netpipe_fabric::query_removal_via_cert_renewal(&ctx.state_dir, own).unwrap_or(error)
    })?;
    // The store closes the connections of a removed host, which looks like an outage.
    if let Some(removal) = (!status.store_answers)
        .then(|| netpipe_fabric::sync_ca_and_detect_own_removal(&ctx.state_dir, own))
        .flatten()
    {
        return Err(removal);
    }
    out.print_json(&status);
    let FabricStatus {
        transport,
        port,
        mtu,
        store,
        hosts,
        faults,
        ..
    } = &status;
    let port = port
        .map(|port| format!(" at UDP port {port}"))
        .unwrap_or_default();
    out.print_line(&format!(
        "fabric over {transport}{port}, MTU {mtu}; store: {store}"
    ));
    let head = split_column_names("HOST ADDRESS ROLE AGENT SMALL FULL TCP RTT MTU");
    out.print_table(&head, hosts.iter().map(|host| format_host_row(out, host)));
    for it in faults {
        let host = escape_and_truncate(it.host.as_ref().unwrap_or(&own.name));
        out.print_line(&format!("{host}: {}\n  hint: {}", it.detail, it.fix_hint()));
    }
    for it in &status.warnings {
        out.print_warning(&format!("{}; {}", it.detail, it.fix_hint()));
    }
    match faults.len() {
        0 => Ok(()),
        1 => Err(Error::failed("the fabric has a fault")),
        count => Err(Error::failed(format!("the fabric has {count} faults"))),
    }
}

fn format_host_row(out: &ConsolePrinter, host: &FabricHostStatus) -> Vec<String> {
    let told = |is: Option<bool>, yes, no| match is {
        Some(true) => out.colourize(StatusColour::Good, yes),
        Some(false) => out.colourize(StatusColour::Bad, no),
        None => "-".into(),
    };
    let passed = |part: fn(fabric_view::HostTunnelProbeResult) -> bool| {
        told(host.probe.map(part), "ok", "lost")
    };
    let time = host.probe.and_then(|it| it.round_trip_ms);
    vec![
        escape_and_truncate(&host.name),
        format!(
            "{}{}",
            host.address,
            match &host.relay {
                Some(relay) => format!(" (NAT, through {})", escape_and_truncate(relay)),
                None => if host.behind_nat { " (NAT)" } else { "" }.into(),
            }
        ),
        if host.drained {
            format!(
                "{} ({})",
                host.role.as_str(),
                out.colourize(StatusColour::Warn, "drained")
            )
        } else {
            host.role.as_str().into()
        },
        told(host.agent, "running", "none"),
        passed(|it| it.small),
        passed(|it| it.full),
        passed(|it| it.tcp),
        time.map_or(if host.this_host { "here" } else { "-" }.into(), |ms| {
            format!("{ms:.2} ms")
        }),
        host.mtu.to_string(),
    ]
}
