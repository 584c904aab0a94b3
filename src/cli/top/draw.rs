//! Draws the screen of `netpipe top`, adapting the columns to the terminal's width.

use indicatif::HumanBytes;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line as Text;
use ratatui::widgets::{Block, Clear, Paragraph, Row, Table, TableState, Wrap};

use super::screen_state::{
    CPU_HISTORY_SAMPLES, ContainerSortKey, NetworkHeadingOrContainerRow, ScreenState,
    container_network_labels, total_traffic_rate,
};
use netpipe_observe::stats::{ContainerResourceUsage, ContainerStats, HostStats, InterfaceStats};

const TENANT_COLUMN: &str = "TENANT";
const SERVICE_COLUMN: &str = "SERVICE";

struct TableColumn {
    /// The column is hidden in terminals narrower than this.
    min_terminal_width: u16,
    header: &'static str,
    width: Constraint,
}

const fn column(min_terminal_width: u16, header: &'static str, width: Constraint) -> TableColumn {
    TableColumn {
        min_terminal_width,
        header,
        width,
    }
}

/// All columns, in the order of the cells that `format_container_row` returns.
const TABLE_COLUMNS: [TableColumn; 13] = [
    column(0, "CONTAINER", Constraint::Fill(2)),
    column(50, "ADDRESS", Constraint::Length(15)),
    column(80, TENANT_COLUMN, Constraint::Fill(1)),
    column(100, SERVICE_COLUMN, Constraint::Fill(2)),
    column(0, "CPU", Constraint::Length(6)),
    column(100, "LAST MINUTE", Constraint::Length(12)),
    column(0, "MEMORY", Constraint::Length(8)),
    column(70, "RECEIVES", Constraint::Length(10)),
    column(70, "SENDS", Constraint::Length(10)),
    column(120, "DISK", Constraint::Length(10)),
    column(120, "STATE", Constraint::Length(9)),
    column(140, "IMAGE", Constraint::Fill(2)),
    column(160, "NETWORKS", Constraint::Fill(1)),
];

pub(super) fn draw_screen(screen: &mut ScreenState, frame: &mut Frame<'_>) {
    let health = screen
        .health
        .as_deref()
        .map(|text| Text::raw(text.replace(char::is_control, " ")));
    let services = format_healthy_backend_counts(screen);
    let areas = Layout::vertical([
        Constraint::Length(2 + u16::from(health.is_some()) + u16::from(services.is_some())),
        Constraint::Min(3),
        Constraint::Length(1),
    ]);
    let [header, body, footer] = areas.areas(frame.area());

    if let Some(host) = screen.stats.as_ref().and_then(|stats| stats.host.as_ref()) {
        let mut lines = format_host_summary(host, screen.warning.as_deref());
        lines.extend(health.into_iter().chain(services));
        frame.render_widget(Paragraph::new(lines), header);
    }
    draw_container_table(screen, frame, body);
    frame.render_widget(Paragraph::new(format_shortcut_footer(screen)), footer);
    if let Some(popup) = &screen.popup {
        draw_trace_popup(popup, frame, body);
    }
}

fn format_host_summary(host: &HostStats, warning: Option<&str>) -> Vec<Text<'static>> {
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
    let mut services = Vec::from_iter(
        screen
            .services
            .iter()
            .map(|service| (service.healthy_backends().count(), service)),
    );
    services.sort_by_key(|(healthy, service)| (*healthy > 0, *healthy == service.backends.len()));

    let texts = services
        .iter()
        .map(|(healthy, service)| {
            format!(
                "{}.{} {healthy}/{}",
                service.name,
                service.tenant,
                service.backends.len()
            )
        })
        .collect::<Vec<_>>()
        .join(", ");
    (!services.is_empty()).then(|| Text::raw(format!("healthy backends: {texts}")))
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
    format!("by {sort}{filter}  q quit  p path  c m r n sort  t networks  / find")
}

fn draw_container_table(screen: &ScreenState, frame: &mut Frame<'_>, area: Rect) {
    let (table_rows, selected) = screen.visible_rows(usize::from(area.height.saturating_sub(1)));
    let has_tenants = screen
        .containers()
        .iter()
        .any(|container| !container_tenant_names(container).is_empty());
    let is_shown = |column: &TableColumn| match column.header {
        _ if area.width < column.min_terminal_width => false,
        TENANT_COLUMN => has_tenants,
        SERVICE_COLUMN => !screen.backends.is_empty(),
        _ => true,
    };
    let all_columns = &TABLE_COLUMNS;
    let columns = || {
        all_columns
            .iter()
            .enumerate()
            .filter(|(_, column)| is_shown(column))
    };

    // Leave an empty row for each group heading, which is drawn afterwards.
    let rows = table_rows.iter().map(|table_row| match table_row {
        NetworkHeadingOrContainerRow::Group(..) => Row::default().height(1),
        NetworkHeadingOrContainerRow::Container(index) => {
            let container = &screen.containers()[*index];
            let cells = format_container_row(screen, container);
            let row_area = Row::new(columns().map(|(index, _)| cells[index].clone()));
            row_area.style(match container.state.as_str() {
                "running" => Style::new(),
                _ => Style::new().add_modifier(Modifier::DIM),
            })
        }
    });

    let header = Row::new(columns().map(|(_, column)| column.header));
    let widths = columns().map(|(_, column)| column.width);
    let table = Table::new(rows, widths)
        .header(header.style(Style::new().add_modifier(Modifier::BOLD)))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    let mut state = TableState::new().with_selected(selected);
    frame.render_stateful_widget(table, area, &mut state);

    // Draw the group headings separately, because each spans the whole line.
    for (table_row, row_area) in table_rows.iter().zip(area.rows().skip(1)) {
        if let NetworkHeadingOrContainerRow::Group(name, count) = table_row {
            let bold = colour_style_if_enabled(screen, Color::Cyan).add_modifier(Modifier::BOLD);
            frame.render_widget(
                Paragraph::new(format!("{name} ({count})")).style(bold),
                row_area,
            );
        }
    }
}

fn colour_style_if_enabled(screen: &ScreenState, colour: Color) -> Style {
    if screen.colours {
        Style::new().fg(colour)
    } else {
        Style::new()
    }
}

/// Returns the cells of all columns for a container, including hidden columns.
fn format_container_row(screen: &ScreenState, container: &ContainerStats) -> [String; 13] {
    let usage = container.usage.as_ref();
    let usage_cell =
        |format: &dyn Fn(&ContainerResourceUsage) -> String| usage.map(format).unwrap_or_default();
    let sum = |rate: fn(&InterfaceStats) -> f64| container.interfaces.iter().map(rate).sum::<f64>();
    let name = if screen.grouped {
        format!("  {}", container.target)
    } else {
        container.target.clone()
    };
    let is_idle = total_traffic_rate(container) <= 0.0;
    let format_rate = |rate: f64| {
        if is_idle {
            String::new()
        } else {
            format!("{}/s", format_bytes(rate as u64))
        }
    };

    [
        name,
        format_primary_address(container),
        container_tenant_names(container).join(" "),
        screen
            .backends
            .get(&container.target)
            .map(|services| services.join(" "))
            .unwrap_or_default(),
        usage_cell(&|usage| format!("{:.1}%", usage.cpu_percent)),
        format_cpu_sparkline(screen.cpu_history(&container.target)),
        usage_cell(&|usage| format_bytes(usage.memory_bytes)),
        format_rate(sum(|interface| interface.received.bytes_per_second)),
        format_rate(sum(|interface| interface.sent.bytes_per_second)),
        usage_cell(&|usage| match usage.disk_bytes_per_second as u64 {
            0 => String::new(),
            bytes => format!("{}/s", format_bytes(bytes)),
        }),
        container.state.clone(),
        container.image.clone(),
        container_network_labels(container).join(" "),
    ]
}

/// Returns a container's first IPv4 address, or else its first IPv6 address.
fn format_primary_address(container: &ContainerStats) -> String {
    container
        .interfaces
        .iter()
        .flat_map(|interface| &interface.addresses)
        .min_by_key(|ip| ip.is_ipv6())
        .map(ToString::to_string)
        .unwrap_or_default()
}

fn container_tenant_names(container: &ContainerStats) -> Vec<&str> {
    let mut names: Vec<_> = container
        .interfaces
        .iter()
        .filter_map(|interface| interface.tenant.as_deref())
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The number of CPU samples that one bar of the sparkline covers.
const SAMPLES_PER_BAR: usize = CPU_HISTORY_SAMPLES / 12;

/// Formats the CPU history as a sparkline. Each bar shows the peak of its samples; a full bar is
/// 100%, or the highest sample if that is more.
fn format_cpu_sparkline(history: impl Iterator<Item = f64>) -> String {
    const SPARKLINE_CHARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

    let samples: Vec<f64> = history.collect();
    let full_scale = samples.iter().copied().fold(100.0, f64::max);
    let peak = |chunk: &[f64]| chunk.iter().copied().fold(0.0, f64::max);

    let to_bar = |chunk: &[f64]| {
        let eighths = (peak(chunk) / full_scale * 8.0).ceil() as usize;
        SPARKLINE_CHARS[eighths.min(8)]
    };

    // Group from the newest sample backwards, so that only the oldest bar can be incomplete.
    samples.rchunks(SAMPLES_PER_BAR).rev().map(to_bar).collect()
}

/// Draws the result of a trace in a bordered box on top of the table.
fn draw_trace_popup(lines: &[String], frame: &mut Frame<'_>, area: Rect) {
    let height = u16::try_from(lines.len() + 4)
        .unwrap_or(u16::MAX)
        .min(area.height);
    let box_area = Rect { height, ..area };
    frame.render_widget(Clear, box_area);
    let text = Paragraph::new(lines.join("\n")).wrap(Wrap { trim: false });
    frame.render_widget(
        text.block(Block::bordered().title("path; any key")),
        box_area,
    );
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
        let traffic = OneWayTrafficStats {
            bytes_per_second: 2048.0,
            ..OneWayTrafficStats::default()
        };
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
    fn a_network_has_one_name() {
        let mut container = sample_container("web", 0.0, "10");
        container.engine_networks = vec!["lan".into()];
        assert_eq!(
            super::container_network_labels(&container),
            ["acme/lab VLAN 10"]
        );
        container.other_networks = vec!["bridge".into()];
        assert_eq!(
            super::container_network_labels(&container),
            ["acme/lab VLAN 10", "bridge"]
        );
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
    fn the_choice_stays_on_its_container() {
        let mut screen = sample_screen();
        screen.handle_key(KeyEvent::from(KeyCode::Down));

        let containers = vec![
            sample_container("aaa", 90.0, "10"),
            sample_container("db", 95.0, "20"),
        ];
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
        assert!(
            !narrow.contains("IMAGE") && !narrow.contains('\u{1b}'),
            "{narrow}"
        );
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

        let (_, grouped) = press("t");
        assert!(grouped.contains("lab VLAN 10 (1)"), "{grouped}");

        let (_, filtered) = press("/db");
        assert!(!filtered.contains("web"), "{filtered}");

        screen.handle_key(KeyEvent::from(KeyCode::Enter));
        assert_eq!(
            screen.handle_key(KeyEvent::from(KeyCode::Enter)),
            KeyPressAction::Trace("db".into())
        );
        assert_eq!(
            screen.handle_key(KeyEvent::from(KeyCode::Char('q'))),
            KeyPressAction::Quit
        );
    }

    #[test]
    fn the_graph_is_as_high_as_the_use() {
        let sparkline_of = |bars: &[f64]| {
            format_cpu_sparkline(bars.iter().flat_map(|value| [*value; SAMPLES_PER_BAR]))
        };
        assert_eq!(sparkline_of(&[0.0, 50.0, 100.0]), " ▄█");
        assert_eq!(sparkline_of(&[100.0, 200.0]), "▄█");
        assert_eq!(
            format_cpu_sparkline([0.0; CPU_HISTORY_SAMPLES].into_iter()).len(),
            12
        );
    }
}
