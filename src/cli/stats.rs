//! The `netpipe stats` command, which shows containers' resource usage and traffic.

use std::collections::HashSet;
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;

use super::RunCommand;
use netpipe_base::{Error, Result, cut_middle};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_console::seconds_parser;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::stats::{
    self, ContainerStats, HostResourceUsage, InterfaceStats, OneWayTrafficStats, StatsSampler,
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
        reject_ambiguous_watch_argument()?;

        let has_targets = !self.targets.is_empty();
        let mut targets = Vec::new();
        for target in &self.targets {
            targets.extend(ctx.resolve_local_targets(target)?);
        }
        let mut sampler = StatsSampler::new(ctx, targets)?;

        let Some(interval_secs) = self.watch else {
            let stats = sampler.sample()?;
            out.print_json(&stats);
            print_resource_usage(&stats, has_targets, out);
            return Ok(());
        };

        let mut printed_warnings = HashSet::new();
        let mut watch_loop = || loop {
            let stats = sampler.sample()?;
            out.print_json_line(&stats);
            out.clear_screen();
            print_resource_usage(&stats, has_targets, out);
            print_new_warnings(ctx, &mut printed_warnings, out);

            out.check_stdout_open()?;
            ctx.interrupt.sleep_for(Duration::from_secs(interval_secs.into()))?;
        };
        out.convert_interrupt_to_exit_status(watch_loop())
    }
}

/// Rejects `--watch 5`, in which the number could be an interval or a container. This needs the raw
/// arguments, because clap does not report which argument followed the option.
fn reject_ambiguous_watch_argument() -> Result<()> {
    let mut args = std::env::args_os().skip_while(|arg| arg != "--watch");
    let next_arg = args.nth(1).and_then(|arg| arg.into_string().ok());
    let Some(number @ 1..=3600_u32) = next_arg.and_then(|arg| arg.parse().ok()) else {
        return Ok(());
    };

    let error = Error::usage(format!("`{number}` could be a number of seconds or a container"));
    Err(error.with_hint(format!("write --watch={number}, or the container before --watch")))
}

/// Prints each warning only once, because an unresponsive source warns again on every sample.
fn print_new_warnings(ctx: &Context, printed_warnings: &mut HashSet<String>, out: &ConsolePrinter) {
    for warning in ctx.take_warnings() {
        let is_new = printed_warnings.insert(warning.clone());
        if is_new {
            out.print_warning(&warning);
        }
    }
}

/// Prints the tables of the host, the images, the containers and their interfaces. `has_targets`
/// says whether the user named targets; the container table is then printed even if it is empty.
fn print_resource_usage(stats: &stats::StatsReport, has_targets: bool, out: &ConsolePrinter) {
    if let Some(host) = &stats.host {
        print_host_cpu_memory_disk_and_links(host, out);
        let rows = stats.images.iter().map(|image| {
            let name = image.names.first().unwrap_or(&image.id);
            vec![name.clone(), format_bytes(image.bytes), image.containers.join(", ")]
        });
        print_table_if_nonempty(out, "IMAGE SIZE CONTAINERS", "", rows);
    }

    let rows = stats.containers.iter().map(|container| format_container_row(container, out));
    let header = "CONTAINER STATE CPU MEMORY DISK TASKS IMAGE PORTS COMMAND";
    let hideable = "COMMAND TASKS DISK";
    if has_targets {
        out.print_truncated_table(header, hideable, rows.collect());
    } else {
        print_table_if_nonempty(out, header, hideable, rows);
    }

    let all_interfaces = stats.containers.iter().flat_map(|container| &container.interfaces);
    let rows = stats.containers.iter().flat_map(|container| {
        container
            .interfaces
            .iter()
            .map(|interface| format_interface_row(&container.target, interface, out))
    });
    print_table_if_nonempty(
        out,
        &format!("CONTAINER {}", format_interface_header(all_interfaces)),
        HIDEABLE_COLUMNS,
        rows,
    );
}

const HIDEABLE_COLUMNS: &str = "ERRORS LINK VLAN DROPPED";

/// Prints a blank line and a table, or nothing if there are no rows. `header` and `hideable` are
/// column names separated by spaces.
fn print_table_if_nonempty(
    out: &ConsolePrinter,
    header: &str,
    hideable: &str,
    rows: impl Iterator<Item = Vec<String>>,
) {
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        out.print_line("");
        out.print_truncated_table(header, hideable, rows);
    }
}

fn print_host_cpu_memory_disk_and_links(host: &HostResourceUsage, out: &ConsolePrinter) {
    let memory = &host.memory;
    let used = memory.total_bytes.saturating_sub(memory.available_bytes);
    let [load_1, load_5, load_15] = host.load;

    out.print_line(&format!("host {}", host.host));
    out.print_field("processors", format!("{}, {}% used", host.processors, host.cpu_percent));
    out.print_field("load", format!("{load_1:.2} {load_5:.2} {load_15:.2}"));
    out.print_field(
        "memory",
        format!("{} of {} used", format_bytes(used), format_bytes(memory.total_bytes)),
    );
    for disk in &host.disks {
        let free = format_bytes(disk.available_bytes);
        let total = format_bytes(disk.total_bytes);
        out.print_field("disk", format!("{} {free} of {total} free", disk.mount));
    }

    let rows = host.interfaces.iter().map(|interface| format_interface_cells(interface, out));
    print_table_if_nonempty(
        out,
        &format_interface_header(host.interfaces.iter()),
        HIDEABLE_COLUMNS,
        rows,
    );
}

fn format_interface_header<'a>(mut interfaces: impl Iterator<Item = &'a InterfaceStats>) -> String {
    let tenant =
        if interfaces.any(|interface| interface.tenant.is_some()) { " TENANT" } else { "" };
    format!("INTERFACE LINK VLAN NETWORK RECEIVES SENDS DROPPED ERRORS{tenant}")
}

const COMMAND_HEAD_CHARS: usize = 20;
const COMMAND_TAIL_CHARS: usize = 10;

fn format_container_row(container: &ContainerStats, out: &ConsolePrinter) -> Vec<String> {
    let colour = match container.state.as_str() {
        "running" => StatusColour::Good,
        _ => StatusColour::Warn,
    };
    let usage_cell = |format: fn(&stats::ContainerResourceUsage) -> String| {
        container.usage.as_ref().map_or_default(format)
    };

    vec![
        container.target.clone(),
        out.colourize(colour, &container.state),
        usage_cell(|usage| format!("{}%", usage.cpu_percent)),
        usage_cell(|usage| match usage.memory_limit_bytes {
            Some(limit) => {
                format!("{} of {}", format_bytes(usage.memory_bytes), format_bytes(limit))
            }
            None => format_bytes(usage.memory_bytes),
        }),
        usage_cell(|usage| format!("{}/s", format_bytes(usage.disk_bytes_per_second as u64))),
        usage_cell(|usage| usage.tasks.to_string()),
        container.image.clone(),
        container.ports.join(", "),
        cut_middle(&container.command, COMMAND_HEAD_CHARS, COMMAND_TAIL_CHARS),
    ]
}

fn format_interface_row(
    target: &str,
    interface: &InterfaceStats,
    out: &ConsolePrinter,
) -> Vec<String> {
    let mut cells = vec![target.to_owned()];
    cells.extend(format_interface_cells(interface, out));
    cells
}

fn format_interface_cells(interface: &InterfaceStats, out: &ConsolePrinter) -> Vec<String> {
    let format_rate = |traffic: &OneWayTrafficStats| {
        format!("{}/s", format_bytes(traffic.bytes_per_second as u64))
    };
    let format_count = |count: u64| match count {
        0 => "0".to_owned(),
        total => out.colourize(StatusColour::Warn, &total.to_string()),
    };
    let text_or_empty = |value: &Option<String>| value.clone().unwrap_or_default();

    let mut cells = vec![
        interface.ifname.clone(),
        text_or_empty(&interface.link),
        text_or_empty(&interface.vlan),
        text_or_empty(&interface.network),
        format_rate(&interface.received),
        format_rate(&interface.sent),
        format_count(interface.received.dropped + interface.sent.dropped),
        format_count(interface.received.errors + interface.sent.errors),
    ];
    if let Some(tenant) = &interface.tenant {
        cells.push(tenant.clone());
    }
    cells
}

fn format_bytes(bytes: u64) -> String {
    HumanBytes(bytes).to_string()
}
