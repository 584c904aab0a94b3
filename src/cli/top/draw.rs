//! Draws the screen of `netpipe top`: a summary of the host, a table of containers, and a line with
//! the keys.

use indicatif::HumanBytes;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line as Text;
use ratatui::widgets::{Block, Clear, Paragraph, Row, Table, TableState, Wrap};

use super::columns::{self, Field, SPARKLINE_BARS};
use super::screen_state::{
    CPU_HISTORY_SAMPLES, ContainerSortKey, ScreenState, TopTableRow, container_network_labels,
    total_traffic_rate,
};
use netpipe_observe::service::ServiceView;
use netpipe_observe::stats::{
    ContainerResourceUsage, ContainerStats, HostResourceUsage, InterfaceStats,
};
use netpipe_spec::shorten_names;

/// The number of lines that `format_host_summary` returns.
const HOST_SUMMARY_LINES: u16 = 2;
const MIN_TABLE_LINES: u16 = 3;

pub(super) fn draw_screen(screen: &mut ScreenState, frame: &mut Frame<'_>) {
    // The header has up to two optional lines, one about health and one about services. Build them
    // first, because its height depends on them.
    let health =
        screen.health.as_deref().map(|text| Text::raw(text.replace(char::is_control, " ")));
    let services = format_healthy_backend_counts(screen);
    let header_lines =
        HOST_SUMMARY_LINES + u16::from(health.is_some()) + u16::from(services.is_some());
    let areas = Layout::vertical([
        Constraint::Length(header_lines),
        Constraint::Min(MIN_TABLE_LINES),
        Constraint::Length(1),
    ]);
    let [header, body, footer] = areas.areas(frame.area());

    // The header stays blank until there are statistics of the host. The popup is drawn last, so
    // that it covers the table.
    if let Some(host) = screen.stats.as_ref().and_then(|stats| stats.host.as_ref()) {
        let mut lines = format_host_summary(host, screen.warning.as_deref());
        lines.extend(health.into_iter().chain(services));
        frame.render_widget(Paragraph::new(lines), header);
    }
    draw_container_table(screen, frame, body);
    frame.render_widget(Paragraph::new(format_shortcut_footer(screen)), footer);
    if let Some(popup) = &screen.popup {
        draw_popup(popup, frame, body);
    }
}

fn format_host_summary(host: &HostResourceUsage, warning: Option<&str>) -> Vec<Text<'static>> {
    let memory = &host.memory;
    let used = memory.total_bytes.saturating_sub(memory.available_bytes);
    let [load_1, load_5, load_15] = host.load;
    vec![
        Text::raw(format!(
            "{}  cpu {:.0}% of {} processors  load {load_1:.2} {load_5:.2} {load_15:.2}",
            host.host,
            host.cpu_percent / host.processors.max(1) as f64,
            host.processors
        )),
        Text::raw(format!(
            "memory {} of {}  {}",
            format_bytes(used),
            format_bytes(memory.total_bytes),
            warning.unwrap_or_default()
        )),
    ]
}

/// Formats the number of healthy backends of each service, or returns `None` if there are no
/// services. Services with unhealthy backends come first, because the line may be truncated.
fn format_healthy_backend_counts(screen: &ScreenState) -> Option<Text<'static>> {
    if screen.services.is_empty() {
        return None;
    }
    let mut services = Vec::from_iter(&screen.services);
    services.sort_by_key(|service| ServiceHealth::of(service));

    let mut counts = Vec::new();
    for service in services {
        let healthy = service.healthy_backends().count();
        counts.push(format!(
            "{}.{} {healthy}/{}",
            service.name,
            service.tenant,
            service.backends.len()
        ));
    }
    let texts = counts.join(", ");
    Some(Text::raw(format!("healthy backends: {texts}")))
}

/// How many of a service's backends are healthy, in the order in which services are listed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ServiceHealth {
    AllUnhealthy,
    NoBackends,
    SomeUnhealthy,
    AllHealthy,
}

impl ServiceHealth {
    fn of(service: &ServiceView) -> Self {
        let healthy = service.healthy_backends().count();
        if service.backends.is_empty() {
            Self::NoBackends
        } else if healthy == 0 {
            Self::AllUnhealthy
        } else if healthy < service.backends.len() {
            Self::SomeUnhealthy
        } else {
            Self::AllHealthy
        }
    }
}

fn format_shortcut_footer(screen: &ScreenState) -> String {
    if screen.is_editing_filter {
        return format!("show names with: {}_", screen.filter);
    }

    let sort = match screen.sort {
        ContainerSortKey::Cpu => "cpu",
        ContainerSortKey::Memory => "memory",
        ContainerSortKey::Traffic => "traffic",
        ContainerSortKey::Name => "name",
    };
    let filter = match screen.filter.as_str() {
        "" => String::new(),
        text => format!("  only `{text}`"),
    };
    format!("by {sort}{filter}  ? help  q quit  p path  c m r n sort  t networks  / find")
}

fn draw_container_table(screen: &ScreenState, frame: &mut Frame<'_>, area: Rect) {
    let lines_below_header = usize::from(area.height.saturating_sub(1));
    let (table_rows, selected) = screen.visible_rows(lines_below_header);
    let columns = columns::fit_to_width(area.width.into(), |field| {
        screen.containers().iter().map(|container| format_cell(field, screen, container)).collect()
    });

    let rows = table_rows.iter().map(|table_row| match table_row {
        // Leave an empty row for each group heading, which is drawn afterwards.
        TopTableRow::Group(..) => Row::default().height(1),
        TopTableRow::Container(index) => {
            let cells = columns.iter().map(|column| column.cells[*index].as_str());
            Row::new(cells).style(container_style(&screen.containers()[*index]))
        }
    });
    let header = Row::new(columns.iter().map(|column| column.field.header()));
    let widths = columns.iter().map(|column| Constraint::Length(column.width as u16));
    let table = Table::new(rows, widths)
        .header(header.style(Style::new().add_modifier(Modifier::BOLD)))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));

    let mut state = TableState::new().with_selected(selected);
    frame.render_stateful_widget(table, area, &mut state);
    draw_group_headings(screen, &table_rows, frame, area);
}

/// Draws the group headings over their empty rows in the table, because each spans the whole line.
fn draw_group_headings(
    screen: &ScreenState,
    table_rows: &[TopTableRow],
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let mut headings = Vec::new();
    let mut areas = Vec::new();
    for (table_row, row_area) in table_rows.iter().zip(area.rows().skip(1)) {
        if let TopTableRow::Group(name, count) = table_row {
            headings.push(format!("{name} ({count})"));
            areas.push(row_area);
        }
    }

    let bold = colour_style_if_enabled(screen, Color::Cyan).add_modifier(Modifier::BOLD);
    for (heading, row_area) in shorten_names(&headings, area.width.into()).into_iter().zip(areas) {
        frame.render_widget(Paragraph::new(heading).style(bold), row_area);
    }
}

fn colour_style_if_enabled(screen: &ScreenState, colour: Color) -> Style {
    if screen.colours { Style::new().fg(colour) } else { Style::new() }
}

fn container_style(container: &ContainerStats) -> Style {
    match container.state.as_str() {
        "running" => Style::new(),
        _ => Style::new().add_modifier(Modifier::DIM),
    }
}

fn format_cell(field: Field, screen: &ScreenState, container: &ContainerStats) -> String {
    let usage = container.usage.as_ref();
    match field {
        Field::Name if screen.grouped => format!("  {}", container.target),
        Field::Name => container.target.clone(),
        Field::Address => format_primary_address(container),
        Field::Tenants => container_tenant_names(container).join(" "),
        Field::Services => match screen.backends.get(&container.target) {
            Some(services) => services.join(" "),
            None => String::new(),
        },
        Field::Cpu => usage.map_or_default(|usage| format!("{:.1}%", usage.cpu_percent)),
        Field::CpuHistory => format_cpu_sparkline(screen.cpu_history(&container.target)),
        Field::Memory => usage.map_or_default(|usage| format_bytes(usage.memory_bytes)),
        Field::Received => {
            format_traffic_rate(container, |interface| interface.received.bytes_per_second)
        }
        Field::Sent => format_traffic_rate(container, |interface| interface.sent.bytes_per_second),
        Field::Disk => usage.map_or_default(format_disk_rate),
        Field::State => container.state.clone(),
        Field::Image => container.image.clone(),
        Field::Networks => container_network_labels(container).join(" "),
    }
}

/// Formats the sum of `rate_of` over the container's interfaces. The cell is empty if the container
/// has no traffic in either direction.
fn format_traffic_rate(container: &ContainerStats, rate_of: fn(&InterfaceStats) -> f64) -> String {
    if total_traffic_rate(container) <= 0.0 {
        return String::new();
    }
    let rate: f64 = container.interfaces.iter().map(rate_of).sum();
    format!("{}/s", format_bytes(rate as u64))
}

fn format_disk_rate(usage: &ContainerResourceUsage) -> String {
    match usage.disk_bytes_per_second as u64 {
        0 => String::new(),
        bytes => format!("{}/s", format_bytes(bytes)),
    }
}

fn format_primary_address(container: &ContainerStats) -> String {
    container
        .interfaces
        .iter()
        .flat_map(|interface| &interface.addresses)
        // `false` sorts before `true`, and `min_by_key` returns the first of equals, so this picks
        // the first IPv4 address if there is one.
        .min_by_key(|ip| ip.is_ipv6())
        .map_or_default(ToString::to_string)
}

fn container_tenant_names(container: &ContainerStats) -> Vec<&str> {
    let mut names: Vec<_> =
        container.interfaces.iter().filter_map(|interface| interface.tenant.as_deref()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The number of CPU samples that one bar of the sparkline covers.
const SAMPLES_PER_BAR: usize = CPU_HISTORY_SAMPLES / SPARKLINE_BARS;

/// Formats the CPU history as a sparkline. Each bar shows the peak of its samples; a full bar is
/// 100%, or the highest sample if that is more.
fn format_cpu_sparkline(history: impl Iterator<Item = f64>) -> String {
    const SPARKLINE_CHARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

    let samples: Vec<f64> = history.collect();
    let full_scale = samples.iter().copied().fold(100.0, f64::max);
    let peak = |chunk: &[f64]| chunk.iter().copied().fold(0.0, f64::max);

    let to_bar = |chunk: &[f64]| {
        // Round up, so that any use of the CPU shows at least the lowest bar.
        let eighths = (peak(chunk) / full_scale * 8.0).ceil() as usize;
        SPARKLINE_CHARS[eighths.min(8)]
    };

    // Group from the newest sample backwards, so that only the oldest bar can be incomplete.
    samples.rchunks(SAMPLES_PER_BAR).rev().map(to_bar).collect()
}

fn draw_popup(lines: &[String], frame: &mut Frame<'_>, area: Rect) {
    /// Two lines for the border, and two for text that wraps.
    const EXTRA_LINES: usize = 4;

    let height = u16::try_from(lines.len() + EXTRA_LINES).unwrap_or(u16::MAX).min(area.height);
    let box_area = Rect { height, ..area };
    frame.render_widget(Clear, box_area);
    let text = Paragraph::new(lines.join("\n")).wrap(Wrap { trim: false });
    frame.render_widget(text.block(Block::bordered().title("press any key to close")), box_area);
}

/// Formats a byte count in at most eight characters.
fn format_bytes(bytes: u64) -> String {
    let text = HumanBytes(bytes).to_string();

    // Drop the decimals of a number with several digits before the point.
    if let Some((integer_part, _)) = text.split_once('.')
        && let Some((_, unit)) = text.split_once(' ')
        && integer_part.len() > 1
    {
        return format!("{integer_part} {unit}");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::{KeyCode, KeyEvent};

    use super::{
        CPU_HISTORY_SAMPLES, SAMPLES_PER_BAR, ScreenState, draw_screen, format_cpu_sparkline,
    };
    use crate::cli::top::screen_state::KeyPressAction;
    use netpipe_observe::stats::{
        ContainerResourceUsage, ContainerStats, InterfaceStats, OneWayTrafficStats, StatsReport,
    };

    fn sample_container(name: &str, cpu: f64, vlan: &str) -> ContainerStats {
        let traffic =
            OneWayTrafficStats { bytes_per_second: 2048.0, ..OneWayTrafficStats::default() };
        ContainerStats {
            target: name.into(),
            id: None,
            engine: None,
            state: "running".into(),
            image: "local/busybox".into(),
            command: String::new(),
            created: 0,
            ports: Vec::new(),
            engine_networks: Vec::new(),
            other_networks: Vec::new(),
            labels: BTreeMap::new(),
            usage: Some(ContainerResourceUsage {
                cpu_percent: cpu,
                cpu_seconds: 1.0,
                memory_bytes: 1 << 20,
                memory_limit_bytes: None,
                disk_read_bytes: 0,
                disk_written_bytes: 0,
                disk_bytes_per_second: 0.0,
                tasks: 1,
            }),
            interfaces: vec![InterfaceStats {
                ifname: "eth1".into(),
                link: Some("br0".into()),
                vlan: Some(vlan.into()),
                network: Some("lab".into()),
                tenant: Some("acme".into()),
                addresses: vec![[192, 168, 100, 200].into()],
                received: traffic,
                sent: traffic,
            }],
            cgroup_usage: None,
            cgroup: None,
        }
    }

    #[test]
    fn engine_network_is_not_listed_beside_its_netpipe_network() {
        let mut container = sample_container("web", 0.0, "10");
        container.engine_networks = vec!["lan".into()];
        assert_eq!(super::container_network_labels(&container), ["acme/lab VLAN 10"]);
        container.other_networks = vec!["bridge".into()];
        assert_eq!(super::container_network_labels(&container), ["acme/lab VLAN 10", "bridge"]);
    }

    fn sample_screen() -> ScreenState {
        let mut screen = ScreenState::new(false);
        screen.update_stats(StatsReport {
            time: 0,
            seconds: 1.0,
            host: None,
            images: Vec::new(),
            containers: vec![
                sample_container("db", 5.0, "20"),
                // The escape sequence in this name would clear the screen, so it must not be drawn.
                sample_container("web\u{1b}[2J", 50.0, "10"),
            ],
        });
        screen
    }

    fn render_to_string(screen: &mut ScreenState, width: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, 12)).unwrap();
        terminal.draw(|frame| draw_screen(screen, frame)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn selection_follows_its_container_after_an_update() {
        let mut screen = sample_screen();
        screen.handle_key(KeyEvent::from(KeyCode::Down));

        let containers =
            vec![sample_container("aaa", 90.0, "10"), sample_container("db", 95.0, "20")];
        screen.update_stats(StatsReport {
            time: 1,
            seconds: 1.0,
            host: None,
            images: Vec::new(),
            containers,
        });

        let action = screen.handle_key(KeyEvent::from(KeyCode::Enter));
        assert_eq!(action, KeyPressAction::Trace("db".into()));
    }

    #[test]
    fn it_fits_into_narrow_and_wide_terminals() {
        let mut screen = sample_screen();
        let narrow = render_to_string(&mut screen, 80);
        let web = narrow.find("web").unwrap();
        let db = narrow.find("db").unwrap();
        assert!(web < db && narrow.contains("2.00 KiB/s"), "{narrow}");
        assert!(!narrow.contains("IMAGE") && !narrow.contains('\u{1b}'), "{narrow}");
        assert!(narrow.contains("192.168.100.200 acme"), "{narrow}");

        assert!(render_to_string(&mut screen, 200).contains("local/busybox"));
        assert!(!render_to_string(&mut screen, 200).contains("SERVICE"));
        screen.backends = [("db".into(), vec!["sql (paused)".into()])].into();
        assert!(render_to_string(&mut screen, 200).contains("sql (paused)"));
        for width in [1, 10, 40] {
            render_to_string(&mut screen, width);
        }
    }

    #[test]
    fn long_names_stay_different_at_each_width() {
        let names =
            ["web-1", "web-2", "db-1"].map(|end| format!("customer-portal-production-{end}"));
        let containers = names.iter().map(|name| sample_container(name, 1.0, "10")).collect();
        let mut screen = ScreenState::new(false);
        screen.update_stats(StatsReport {
            time: 0,
            seconds: 1.0,
            host: None,
            images: Vec::new(),
            containers,
        });

        for width in 20..200 {
            let text = render_to_string(&mut screen, width);
            for (name, end) in names.iter().zip(["web-1", "web-2", "db-1"]) {
                assert!(text.contains(if width < 48 { end } else { name }), "{text}");
            }
        }
    }

    #[test]
    fn keys_sort_group_and_filter() {
        let mut screen = sample_screen();
        let mut press = |keys: &str| {
            let mut last = KeyPressAction::Nothing;
            for key in keys.chars() {
                last = screen.handle_key(KeyEvent::from(KeyCode::Char(key)));
            }
            (last, render_to_string(&mut screen, 80))
        };

        // The busiest container is selected at first, and stays selected after sorting by name.
        let (action, _) = press("np");
        assert_eq!(action, KeyPressAction::Trace("web\u{1b}[2J".into()));
        let (_, by_name) = press("n");
        assert!(by_name.find("db") < by_name.find("web"), "{by_name}");

        assert!(press("?").1.contains("select a container"));
        let (action, closed) = press("q");
        assert!(action == KeyPressAction::Nothing && closed.contains("? help"), "{closed}");

        let (_, grouped) = press("t");
        assert!(grouped.contains("lab VLAN 10 (1)"), "{grouped}");

        let (_, filtered) = press("/db");
        assert!(!filtered.contains("web"), "{filtered}");

        screen.handle_key(KeyEvent::from(KeyCode::Enter));
        assert_eq!(
            screen.handle_key(KeyEvent::from(KeyCode::Enter)),
            KeyPressAction::Trace("db".into())
        );
        assert_eq!(screen.handle_key(KeyEvent::from(KeyCode::Char('q'))), KeyPressAction::Quit);
    }

    #[test]
    fn sparkline_bars_are_proportional_to_cpu_usage() {
        let sparkline_of = |bars: &[f64]| {
            format_cpu_sparkline(bars.iter().flat_map(|value| [*value; SAMPLES_PER_BAR]))
        };
        assert_eq!(sparkline_of(&[0.0, 50.0, 100.0]), " ▄█");
        assert_eq!(sparkline_of(&[100.0, 200.0]), "▄█");
        assert_eq!(format_cpu_sparkline([0.0; CPU_HISTORY_SAMPLES].into_iter()).len(), 12);
    }
}
