//! `netpipe fabric status`

use netpipe_base::{Error, Result};
use netpipe_console::Global;
use netpipe_console::output::{Output, Tone, columns};
use netpipe_context::Purpose;
use netpipe_fabric::no_fabric;
use netpipe_host::setup::Places;
use netpipe_observe::fabric::{self as observed, Host, Status};
use netpipe_observe::health::Health;
use netpipe_spec::shown;
use netpipe_sys::signal::Interrupt;

pub fn run(global: &Global, out: &Output) -> Result<()> {
    let mut ctx = global.context(Purpose::Report, Interrupt::default())?;
    let own = &*ctx.membership.clone().ok_or_else(no_fabric)?;
    let found = Health::settled(global, &mut ctx, &Places::of_host()).and_then(|health| {
        let mut others = health.causes();
        let mut status = health.fabric.ok_or_else(no_fabric)??;
        others.retain(|one| one.is_problem() && !status.faults.contains(one));
        for mut one in others {
            one.detail = one.seen_from(&own.name);
            status.warnings.push(one.of_host(&own.name));
        }
        Ok(status)
    });
    let status =
        found.map_err(|error| netpipe_fabric::removal(&ctx.state_dir, own).unwrap_or(error))?;
    // The store closes the connections of a removed host, which looks like an outage.
    if let Some(removal) = (!status.store_answers)
        .then(|| netpipe_fabric::told_removal(&ctx.state_dir, own))
        .flatten()
    {
        return Err(removal);
    }
    out.json(&status);
    let Status {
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
    out.line(&format!(
        "fabric over {transport}{port}, MTU {mtu}; store: {store}"
    ));
    let head = columns("HOST ADDRESS ROLE AGENT SMALL FULL TCP RTT MTU");
    out.table(&head, hosts.iter().map(|host| row(out, host)));
    for it in faults {
        let host = shown(it.host.as_ref().unwrap_or(&own.name));
        out.line(&format!("{host}: {}\n  hint: {}", it.detail, it.remedy()));
    }
    for it in &status.warnings {
        out.warn(&format!("{}; {}", it.detail, it.remedy()));
    }
    match faults.len() {
        0 => Ok(()),
        1 => Err(Error::failed("the fabric has a fault")),
        count => Err(Error::failed(format!("the fabric has {count} faults"))),
    }
}

fn row(out: &Output, host: &Host) -> Vec<String> {
    let told = |is: Option<bool>, yes, no| match is {
        Some(true) => out.toned(Tone::Good, yes),
        Some(false) => out.toned(Tone::Bad, no),
        None => "-".into(),
    };
    let passed = |part: fn(observed::Probe) -> bool| told(host.probe.map(part), "ok", "lost");
    let time = host.probe.and_then(|it| it.round_trip_ms);
    vec![
        shown(&host.name),
        format!(
            "{}{}",
            host.address,
            match &host.relay {
                Some(relay) => format!(" (NAT, through {})", shown(relay)),
                None => if host.behind_nat { " (NAT)" } else { "" }.into(),
            }
        ),
        match host.drained {
            true => format!(
                "{} ({})",
                host.role.word(),
                out.toned(Tone::Warn, "drained")
            ),
            false => host.role.word().into(),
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
