//! `netpipe stats`

use std::collections::HashSet;
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;

use super::RunCommand;
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_console::seconds_parser;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::stats::{
    self, ContainerStats, HostStats, InterfaceStats, OneWayTrafficStats, StatsSampler,
};
use netpipe_spec::Target;

/// Show the resource usage of containers and the traffic of each interface
///
/// Lists the containers of Docker, Podman and LXC, the images, and the namespaces that netpipe has
/// connected. CPU is in percent of one processor, and memory excludes the cache that the kernel can
/// drop. CPU and traffic rates are measured since the previous sample if that is at most 10 seconds
/// old, and otherwise over a tenth of a second. Narrow terminals show fewer columns. COLUMNS sets
/// the width, and --json prints all fields.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe stats
  netpipe stats web db --watch
  netpipe stats --json | jq '.containers[] | {target, cpu_percent}'")]
pub struct ContainerStatsCommand {
    /// Show only these containers and namespaces
    #[arg(value_name = "TARGET")]
    targets: Vec<Target>,
    /// Refresh the output continuously [default: every 2 seconds]
    #[arg(long, alias = "interval", value_name = "SECONDS")]
    #[arg(num_args = 0..=1, default_missing_value = "2")]
    #[arg(require_equals = true, value_parser = seconds_parser::<u32>(1..=3600))]
    watch: Option<u32>,
}

impl RunCommand for ContainerStatsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        // clap does not tell which word stood behind the option.
        let mut words = std::env::args_os().skip_while(|word| word != "--watch");
        let next = words.nth(1).and_then(|word| word.into_string().ok());
        if let Some(number @ 1..=3600_u32) = next.and_then(|word| word.parse().ok()) {
            let error = Error::usage(format!(
                "`{number}` could be a number of seconds or a container"
            ));
            return Err(error.with_hint(format!(
                "write --watch={number}, or the container before --watch"
            )));
        }
        let is_single = !self.targets.is_empty();
        let targets = self.targets.iter().map(|it| ctx.resolve_local_targets(it));
        let mut sampler = StatsSampler::new(ctx, targets.collect::<Result<Vec<_>>>()?.concat())?;
        let Some(pause) = self.watch else {
            let stats = sampler.sample()?;
            out.print_json(&stats);
            print_resource_usage(&stats, is_single, out);
            return Ok(());
        };
        let mut warned = HashSet::new();
        let mut watch = || loop {
            let stats = sampler.sample()?;
            out.print_json_line(&stats);
            out.clear_screen();
            print_resource_usage(&stats, is_single, out);
            // Each once: what does not answer is told of at each look.
            for warning in ctx.take_warnings() {
                if warned.insert(warning.clone()) {
                    out.print_warning(&warning);
                }
            }
            out.check_stdout_open()?;
            ctx.interrupt.sleep_for(Duration::from_secs(pause.into()))?;
        };
        out.set_status_if_interrupted(watch())
    }
}

fn print_resource_usage(stats: &stats::StatsReport, is_single: bool, out: &ConsolePrinter) {
    if let Some(host) = &stats.host {
        print_host_cpu_memory_disk_and_links(host, out);
        let rows = stats.images.iter().map(|image| {
            let name = image.names.first().unwrap_or(&image.id);
            vec![
                name.clone(),
                format_bytes(image.bytes),
                image.containers.join(", "),
            ]
        });
        print_table_if_nonempty(out, "IMAGE SIZE CONTAINERS", "", rows);
    }
    let rows = stats
        .containers
        .iter()
        .map(|one| format_container_row(one, out));
    let head = "CONTAINER STATE CPU MEMORY DISK TASKS IMAGE PORTS COMMAND";
    let spare = "COMMAND TASKS DISK";
    if is_single {
        out.print_truncated_table(head, spare, rows.collect())
    } else {
        print_table_if_nonempty(out, head, spare, rows)
    }
    let all = stats.containers.iter().flat_map(|one| &one.interfaces);
    let rows = stats.containers.iter().flat_map(|one| {
        let all = one.interfaces.iter();
        all.map(|interface| format_interface_row(&one.target, interface, out))
    });
    print_table_if_nonempty(
        out,
        &format!("CONTAINER {}", format_interface_header(all)),
        HIDEABLE_COLUMNS,
        rows,
    );
}

/// The columns of interfaces that a narrow terminal does without.
const HIDEABLE_COLUMNS: &str = "ERRORS LINK VLAN DROPPED";

/// A table with an empty line before it; nothing if it has no rows.
fn print_table_if_nonempty(
    out: &ConsolePrinter,
    head: &str,
    spare: &str,
    rows: impl Iterator<Item = Vec<String>>,
) {
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        out.print_line("");
        out.print_truncated_table(head, spare, rows);
    }
}

fn print_host_cpu_memory_disk_and_links(host: &HostStats, out: &ConsolePrinter) {
    let memory = &host.memory;
    let used = memory.total_bytes.saturating_sub(memory.available_bytes);
    let [one, five, fifteen] = host.load;
    out.print_line(&format!("host {}", host.host));
    out.print_field(
        "processors",
        format!("{}, {}% used", host.processors, host.cpu_percent),
    );
    out.print_field("load", format!("{one:.2} {five:.2} {fifteen:.2}"));
    out.print_field(
        "memory",
        format!(
            "{} of {} used",
            format_bytes(used),
            format_bytes(memory.total_bytes)
        ),
    );
    for disk in &host.disks {
        let free = format_bytes(disk.available_bytes);
        let all = format_bytes(disk.total_bytes);
        out.print_field("disk", format!("{} {free} of {all} free", disk.mount));
    }
    let rows = host.interfaces.iter().map(|interface| {
        let mut cells = format_interface_row("", interface, out);
        cells.remove(0);
        cells
    });
    print_table_if_nonempty(
        out,
        &format_interface_header(host.interfaces.iter()),
        HIDEABLE_COLUMNS,
        rows,
    );
}

/// The columns of these interfaces.
fn format_interface_header<'a>(mut all: impl Iterator<Item = &'a InterfaceStats>) -> String {
    let tenant = if all.any(|one| one.tenant.is_some()) {
        " TENANT"
    } else {
        ""
    };
    format!("INTERFACE LINK VLAN NETWORK RECEIVES SENDS DROPPED ERRORS{tenant}")
}

fn format_container_row(one: &ContainerStats, out: &ConsolePrinter) -> Vec<String> {
    let tone = match one.state.as_str() {
        "running" => StatusColour::Good,
        _ => StatusColour::Warn,
    };
    let of = |value: fn(&stats::ContainerResourceUsage) -> String| {
        one.usage.as_ref().map(value).unwrap_or_default()
    };
    vec![
        one.target.clone(),
        out.colourize(tone, &one.state),
        of(|used| format!("{}%", used.cpu_percent)),
        of(|used| match used.memory_limit_bytes {
            Some(limit) => format!(
                "{} of {}",
                format_bytes(used.memory_bytes),
                format_bytes(limit)
            ),
            None => format_bytes(used.memory_bytes),
        }),
        of(|used| format!("{}/s", format_bytes(used.disk_bytes_per_second as u64))),
        of(|used| used.tasks.to_string()),
        one.image.clone(),
        one.ports.join(", "),
        truncate_command(&one.command),
    ]
}

/// The most characters of a command in a table.
const MAX_COMMAND_CHARS: usize = 30;

fn truncate_command(command: &str) -> String {
    match command.char_indices().nth(MAX_COMMAND_CHARS) {
        Some((end, _)) => format!("{}…", &command[..end]),
        None => command.to_owned(),
    }
}

fn format_interface_row(target: &str, one: &InterfaceStats, out: &ConsolePrinter) -> Vec<String> {
    let flow = |traffic: &OneWayTrafficStats| {
        format!("{}/s", format_bytes(traffic.bytes_per_second as u64))
    };
    let count = |of: fn(&OneWayTrafficStats) -> u64| match of(&one.received) + of(&one.sent) {
        0 => "0".to_owned(),
        some => out.colourize(StatusColour::Warn, &some.to_string()),
    };
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let mut cells = vec![
        target.to_owned(),
        one.ifname.clone(),
        text(&one.link),
        text(&one.vlan),
        text(&one.network),
        flow(&one.received),
        flow(&one.sent),
        count(|traffic| traffic.dropped),
        count(|traffic| traffic.errors),
    ];
    cells.extend(one.tenant.clone());
    cells
}

fn format_bytes(bytes: u64) -> String {
    HumanBytes(bytes).to_string()
}
