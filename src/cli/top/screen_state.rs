//! The state of the `netpipe top` screen, and how keys change it. Drawing is in `draw`.
//!
//! The table's rows are not stored, but computed from the latest sample whenever they are needed.
//! They move all the time, so `update_keeping_selection` makes the selection follow its container.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use netpipe_observe::service::ServiceView;
use netpipe_observe::stats::{ContainerStats, StatsReport};

/// The list of keys, for both `?` and `--help`.
pub(super) const KEYS_HELP: &str = "\
Keys:
  up, down   select a container
  p, Enter   trace the path from this host to the selected container
  c m r n    sort by CPU, memory, traffic or name
  t          group by tenant, network and VLAN
  /          filter by the name of a container, tenant or service
  Esc        clear the filter
  ?          show these keys
  q          quit";

/// The number of CPU samples kept for each container's sparkline.
pub(super) const CPU_HISTORY_SAMPLES: usize = 60;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ContainerSortKey {
    #[default]
    Cpu,
    Memory,
    Traffic,
    Name,
}

/// The minimum number of screen lines above and below the container rows.
const HEADER_AND_FOOTER_LINES: usize = 4;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyPressAction {
    Nothing,
    Quit,
    /// Trace the path from this host to the named container.
    Trace(String),
}

#[derive(Default)]
pub(super) struct ScreenState {
    pub colours: bool,
    pub stats: Option<StatsReport>,
    /// The summary line of the latest health check, or `None` until the first check has finished.
    pub health: Option<String>,
    pub services: Vec<ServiceView>,
    /// For each container of this host that is a backend, the names of its services, keyed by
    /// target name. If the backend is not healthy, its state follows the service's name in
    /// parentheses.
    pub backends: HashMap<String, Vec<String>>,
    pub sort: ContainerSortKey,
    pub grouped: bool,
    pub filter: String,
    pub is_editing_filter: bool,
    /// The index of the selected row, counting only container rows.
    pub selected: usize,
    /// The warning to show on the screen, such as an unresponsive container engine, or `None`. It
    /// is replaced whenever a sample produces a warning or queries the engines again.
    pub warning: Option<String>,
    /// The lines of a trace or of the list of keys, which are shown until the next key press.
    pub popup: Option<Vec<String>>,
    /// The recent CPU percentages of each container, oldest first, keyed by target name.
    cpu_samples: HashMap<String, VecDeque<f64>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TopTableRow {
    /// A heading: the network's label and its number of containers.
    Group(String, usize),
    /// A container, as an index into `ScreenState::containers`.
    Container(usize),
}

pub(super) fn total_traffic_rate(container: &ContainerStats) -> f64 {
    container
        .interfaces
        .iter()
        .map(|interface| interface.received.bytes_per_second + interface.sent.bytes_per_second)
        .sum()
}

impl ScreenState {
    pub fn new(colours: bool) -> Self {
        Self { colours, ..Self::default() }
    }

    pub fn update_stats(&mut self, stats: StatsReport) {
        let current_targets: HashSet<&String> =
            stats.containers.iter().map(|container| &container.target).collect();
        self.cpu_samples.retain(|target, _| current_targets.contains(target));

        for container in &stats.containers {
            let Some(usage) = &container.usage else {
                continue;
            };
            let history = self.cpu_samples.entry(container.target.clone()).or_default();
            history.push_back(usage.cpu_percent);
            if history.len() > CPU_HISTORY_SAMPLES {
                history.pop_front();
            }
        }

        self.update_keeping_selection(|screen| screen.stats = Some(stats));
    }

    pub fn set_services(&mut self, services: Vec<ServiceView>, host: &str) {
        self.backends.clear();
        for service in &services {
            for backend in service.backends.iter().filter(|backend| backend.host == host) {
                let text = if backend.is_healthy() {
                    service.name.to_string()
                } else {
                    format!("{} ({})", service.name, backend.state.as_str())
                };
                self.backends.entry(backend.target.clone()).or_default().push(text);
            }
        }
        self.services = services;
    }

    /// Applies a change that may reorder the rows, and moves the selection so that it stays on the
    /// same container.
    fn update_keeping_selection(&mut self, change: impl FnOnce(&mut Self)) {
        let selected_target = self.selected_container().map(|container| container.target.clone());
        change(self);

        let target_of = |index: usize| Some(&self.containers()[index].target);
        // A container in several groups has several rows, so pick the row nearest to the old
        // selection.
        let nearest = self
            .listed_container_indices()
            .enumerate()
            .filter(|(_, index)| target_of(*index) == selected_target.as_ref())
            .min_by_key(|(row, _)| row.abs_diff(self.selected));
        self.selected = nearest.map_or(self.selected, |(row, _)| row);
    }

    pub fn cpu_history(&self, target: &str) -> impl Iterator<Item = f64> {
        self.cpu_samples.get(target).into_iter().flatten().copied()
    }

    pub fn containers(&self) -> &[ContainerStats] {
        self.stats.as_ref().map_or(&[], |stats| &stats.containers)
    }

    fn matches_filter(&self, container: &ContainerStats) -> bool {
        let tenants = container.interfaces.iter().filter_map(|interface| interface.tenant.as_ref());
        let services = self.backends.get(&container.target).into_iter().flatten();
        container.target.contains(&self.filter)
            || tenants.chain(services).any(|name| name.contains(&self.filter))
    }

    /// Returns the value by which containers are sorted, highest first. Containers without a
    /// measurement sort last. When sorting by name, returns 0 for every container, so that the
    /// existing name order is kept.
    fn sort_value(&self, container: &ContainerStats) -> f64 {
        match self.sort {
            ContainerSortKey::Cpu => container.usage.map_or(-1.0, |usage| usage.cpu_percent),
            ContainerSortKey::Memory => {
                container.usage.map_or(-1.0, |usage| usage.memory_bytes as f64)
            }
            ContainerSortKey::Traffic => total_traffic_rate(container),
            ContainerSortKey::Name => 0.0,
        }
    }

    pub fn table_rows(&self) -> Vec<TopTableRow> {
        use TopTableRow::{Container, Group};

        let containers = self.containers();
        let mut shown: Vec<usize> = (0..containers.len())
            .filter(|index| self.matches_filter(&containers[*index]))
            .collect();
        // The sort is stable, so containers with equal values stay in name order.
        let value_of = |index: usize| self.sort_value(&containers[index]);
        shown.sort_by(|a, b| value_of(*b).total_cmp(&value_of(*a)));

        if !self.grouped {
            return shown.into_iter().map(Container).collect();
        }

        let mut groups: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for index in shown {
            for name in container_network_labels(&containers[index]) {
                groups.entry(name).or_default().push(index);
            }
        }

        let mut rows = Vec::new();
        for (name, members) in groups {
            rows.push(Group(name, members.len()));
            rows.extend(members.into_iter().map(Container));
        }
        rows
    }

    /// Returns at most `max_rows` rows, scrolled to include the selection, and the selection's
    /// index among them.
    pub fn visible_rows(&self, max_rows: usize) -> (Vec<TopTableRow>, Option<usize>) {
        let rows = self.table_rows();
        let mut container_rows =
            (0..rows.len()).filter(|index| matches!(rows[*index], TopTableRow::Container(_)));
        let selected = container_rows.nth(self.selected);
        // If the selected row would be below the screen, scroll just far enough to make it the last
        // row.
        let first = selected.unwrap_or(0).saturating_sub(max_rows.saturating_sub(1));
        let shown = rows.into_iter().skip(first).take(max_rows);
        (shown.collect(), selected.map(|index| index - first))
    }

    /// Returns the names of the containers that a screen of `height` lines may show. Returns `None`
    /// if all containers need detailed statistics: before the first sample, and when sorting by
    /// memory or traffic.
    pub fn containers_near_selection(&self, height: usize) -> Option<HashSet<String>> {
        let sorts_by_details =
            matches!(self.sort, ContainerSortKey::Memory | ContainerSortKey::Traffic);
        if self.stats.is_none() || sorts_by_details {
            return None;
        }

        // Take a screenful before and after the selection, because the table may scroll either way.
        let rows = height.saturating_sub(HEADER_AND_FOOTER_LINES);
        let names = self
            .listed_container_indices()
            .skip(self.selected.saturating_sub(rows))
            .take(self.selected.min(rows) + rows)
            .map(|index| self.containers()[index].target.clone())
            .collect();
        Some(names)
    }

    fn listed_container_indices(&self) -> impl Iterator<Item = usize> {
        self.table_rows().into_iter().filter_map(|line| match line {
            TopTableRow::Container(index) => Some(index),
            TopTableRow::Group(..) => None,
        })
    }

    fn selected_container(&self) -> Option<&ContainerStats> {
        self.containers().get(self.listed_container_indices().nth(self.selected)?)
    }

    fn sort_by(&mut self, key: ContainerSortKey) {
        self.update_keeping_selection(|screen| screen.sort = key);
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> KeyPressAction {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return KeyPressAction::Quit;
        }
        if self.popup.is_some() {
            self.popup = None;
            return KeyPressAction::Nothing;
        }
        if self.is_editing_filter {
            self.handle_filter_key(key.code);
            return KeyPressAction::Nothing;
        }

        match key.code {
            KeyCode::Char('q') => return KeyPressAction::Quit,
            KeyCode::Char('p') | KeyCode::Enter => {
                return match self.selected_container() {
                    Some(container) => KeyPressAction::Trace(container.target.clone()),
                    None => KeyPressAction::Nothing,
                };
            }
            KeyCode::Char('c') => self.sort_by(ContainerSortKey::Cpu),
            KeyCode::Char('m') => self.sort_by(ContainerSortKey::Memory),
            KeyCode::Char('r') => self.sort_by(ContainerSortKey::Traffic),
            KeyCode::Char('n') => self.sort_by(ContainerSortKey::Name),
            KeyCode::Char('t') => {
                self.update_keeping_selection(|screen| screen.grouped = !screen.grouped);
            }
            KeyCode::Char('?' | 'h') => {
                self.popup = Some(KEYS_HELP.lines().map(Into::into).collect());
            }
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Up => self.selected = self.selected.saturating_sub(1),
            KeyCode::Down => self.selected += 1,
            _ => {}
        }

        let last_row = self.listed_container_indices().count().saturating_sub(1);
        self.selected = self.selected.min(last_row);
        KeyPressAction::Nothing
    }

    fn handle_filter_key(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char(letter) => self.filter.push(letter),
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Esc => {
                self.filter.clear();
                self.is_editing_filter = false;
            }
            KeyCode::Enter => self.is_editing_filter = false,
            _ => {}
        }
        self.selected = 0;
    }
}

/// Returns a label for each network of a container, with the network's tenant and VLAN. Returns "no
/// network" if the container has none.
pub(super) fn container_network_labels(container: &ContainerStats) -> Vec<String> {
    let interface_labels = container.interfaces.iter().filter_map(|interface| {
        let name = interface.network.as_ref().or(interface.link.as_ref())?;
        // The tenant comes first, so that a tenant's networks sort next to each other.
        let name = match &interface.tenant {
            Some(tenant) => format!("{tenant}/{name}"),
            None => name.clone(),
        };
        Some(match &interface.vlan {
            Some(vlan) => format!("{name} VLAN {vlan}"),
            None => name,
        })
    });

    let mut labels: Vec<String> =
        interface_labels.chain(container.other_networks.clone()).collect();
    labels.sort();
    labels.dedup();
    if labels.is_empty() {
        labels.push("no network".into());
    }
    labels
}
