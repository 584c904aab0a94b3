//! What the screen shows, and what keys do to it. Nothing here draws.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use netpipe_observe::service::ServiceView;
use netpipe_observe::stats::{ContainerStats, StatsReport};

/// How many looks back the graph of a container goes.
pub(super) const CPU_HISTORY_SAMPLES: usize = 60;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ContainerSortKey {
    #[default]
    Processor,
    Memory,
    Traffic,
    Name,
}

/// The lines above and below the containers.
const HEADER_AND_FOOTER_LINES: usize = 4;

/// What is to be done after a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyPressAction {
    Nothing,
    Leave,
    /// Look for the way to a target.
    Trace(String),
}

#[derive(Default)]
pub(super) struct ScreenState {
    pub colours: bool,
    pub stats: Option<StatsReport>,
    /// The verdict of `netpipe status`, once there is one.
    pub health: Option<String>,
    pub services: Vec<ServiceView>,
    /// The services of each backend of this host, with its state unless it is healthy.
    pub backends: HashMap<String, Vec<String>>,
    pub sort: ContainerSortKey,
    pub grouped: bool,
    pub filter: String,
    /// Whether keys are letters of the filter.
    pub types: bool,
    /// The chosen line of those with a container.
    pub chosen: usize,
    /// What was missing at the last look.
    pub warning: Option<String>,
    /// Lines over the others, until the next key.
    pub note: Option<Vec<String>>,
    history: HashMap<String, VecDeque<f64>>,
}

/// A line of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NetworkHeadingOrContainerRow {
    /// A network, with how many containers are in it.
    Group(String, usize),
    /// A container, by its place in the list.
    Container(usize),
}

/// Bytes per second, both ways.
pub(super) fn total_traffic_rate(one: &ContainerStats) -> f64 {
    let all = one.interfaces.iter();
    all.map(|one| one.received.bytes_per_second + one.sent.bytes_per_second)
        .sum()
}

impl ScreenState {
    pub fn new(colours: bool) -> Self {
        Self {
            colours,
            ..Self::default()
        }
    }

    pub fn update_stats(&mut self, stats: StatsReport) {
        let known: HashSet<&String> = stats.containers.iter().map(|one| &one.target).collect();
        self.history.retain(|target, _| known.contains(target));
        for one in &stats.containers {
            let Some(load) = &one.usage else { continue };
            let past = self.history.entry(one.target.clone()).or_default();
            past.push_back(load.cpu_percent);
            if past.len() > CPU_HISTORY_SAMPLES {
                past.pop_front();
            }
        }
        self.update_keeping_selection(|screen| screen.stats = Some(stats));
    }

    pub fn set_services(&mut self, all: Vec<ServiceView>, host: &str) {
        self.backends.clear();
        for service in &all {
            for backend in service.backends.iter().filter(|one| one.host == host) {
                let text = if backend.is_healthy() {
                    service.name.to_string()
                } else {
                    format!("{} ({})", service.name, backend.state.as_str())
                };
                self.backends
                    .entry(backend.target.clone())
                    .or_default()
                    .push(text);
            }
        }
        self.services = all;
    }

    /// Changes the lines; the chosen container stays chosen wherever it is then.
    fn update_keeping_selection(&mut self, change: impl FnOnce(&mut Self)) {
        let chosen = self.selected_container().map(|one| one.target.clone());
        change(self);
        let target = |nth: usize| Some(&self.containers()[nth].target);
        // One that is in several groups has several lines.
        let shown = self.listed_container_indices().enumerate();
        let its = shown.filter(|(_, nth)| target(*nth) == chosen.as_ref());
        let now = its.min_by_key(|(at, _)| at.abs_diff(self.chosen));
        self.chosen = now.map_or(self.chosen, |(at, _)| at);
    }

    pub fn cpu_history(&self, target: &str) -> impl Iterator<Item = f64> {
        self.history.get(target).into_iter().flatten().copied()
    }

    pub fn containers(&self) -> &[ContainerStats] {
        self.stats.as_ref().map_or(&[], |stats| &stats.containers)
    }

    /// The lines in their order, without those that the filter leaves out.
    pub fn table_rows(&self) -> Vec<NetworkHeadingOrContainerRow> {
        let all = self.containers();
        let is_shown = |nth: &usize| {
            let one = &all[*nth];
            let tenants = one.interfaces.iter().filter_map(|it| it.tenant.as_ref());
            let mut names = tenants.chain(self.backends.get(&one.target).into_iter().flatten());
            one.target.contains(&self.filter) || names.any(|name| name.contains(&self.filter))
        };
        let mut shown: Vec<usize> = (0..all.len()).filter(is_shown).collect();
        let weight = |one: &ContainerStats| match self.sort {
            ContainerSortKey::Processor => one.usage.map_or(-1.0, |load| load.cpu_percent),
            ContainerSortKey::Memory => one.usage.map_or(-1.0, |load| load.memory_bytes as f64),
            ContainerSortKey::Traffic => total_traffic_rate(one),
            ContainerSortKey::Name => 0.0,
        };
        // Those that are alike stay in the order of their names.
        shown.sort_by(|one, other| weight(&all[*other]).total_cmp(&weight(&all[*one])));
        if !self.grouped {
            return shown
                .into_iter()
                .map(NetworkHeadingOrContainerRow::Container)
                .collect();
        }
        let mut groups: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for nth in shown {
            for name in container_network_labels(&all[nth]) {
                groups.entry(name).or_default().push(nth);
            }
        }
        let lines = groups.into_iter().flat_map(|(name, members)| {
            let head = NetworkHeadingOrContainerRow::Group(name, members.len());
            std::iter::once(head).chain(
                members
                    .into_iter()
                    .map(NetworkHeadingOrContainerRow::Container),
            )
        });
        lines.collect()
    }

    /// The lines that fit into so many rows with the chosen one, and where that is among them.
    pub fn visible_rows(&self, rows: usize) -> (Vec<NetworkHeadingOrContainerRow>, Option<usize>) {
        let lines = self.table_rows();
        let mut places = (0..lines.len())
            .filter(|at| matches!(lines[*at], NetworkHeadingOrContainerRow::Container(_)));
        let chosen = places.nth(self.chosen);
        let first = chosen.unwrap_or(0).saturating_sub(rows.saturating_sub(1));
        let shown = lines.into_iter().skip(first).take(rows);
        (shown.collect(), chosen.map(|at| at - first))
    }

    /// The containers that a screen of so many lines may show; none if all are compared by more than their
    /// processor time.
    pub fn containers_near_selection(&self, height: usize) -> Option<HashSet<String>> {
        if self.stats.is_none()
            || matches!(
                self.sort,
                ContainerSortKey::Memory | ContainerSortKey::Traffic
            )
        {
            return None;
        }
        // Those before and behind the chosen one, whichever of them the table shows with it.
        let rows = height.saturating_sub(HEADER_AND_FOOTER_LINES);
        let around = self
            .listed_container_indices()
            .skip(self.chosen.saturating_sub(rows));
        let names = around
            .take(self.chosen.min(rows) + rows)
            .map(|nth| self.containers()[nth].target.clone());
        Some(names.collect())
    }

    /// The places of the containers in their order.
    fn listed_container_indices(&self) -> impl Iterator<Item = usize> {
        self.table_rows().into_iter().filter_map(|line| match line {
            NetworkHeadingOrContainerRow::Container(nth) => Some(nth),
            NetworkHeadingOrContainerRow::Group(..) => None,
        })
    }

    /// The container that is chosen.
    fn selected_container(&self) -> Option<&ContainerStats> {
        self.containers()
            .get(self.listed_container_indices().nth(self.chosen)?)
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> KeyPressAction {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return KeyPressAction::Leave;
        }
        if self.note.take().is_some() {
            return KeyPressAction::Nothing;
        }
        if self.types {
            self.handle_filter_key(key.code);
            return KeyPressAction::Nothing;
        }
        match key.code {
            KeyCode::Char('q') => return KeyPressAction::Leave,
            KeyCode::Char('p') | KeyCode::Enter => {
                return self
                    .selected_container()
                    .map_or(KeyPressAction::Nothing, |one| {
                        KeyPressAction::Trace(one.target.clone())
                    });
            }
            KeyCode::Char('c') => {
                self.update_keeping_selection(|screen| screen.sort = ContainerSortKey::Processor);
            }
            KeyCode::Char('m') => {
                self.update_keeping_selection(|screen| screen.sort = ContainerSortKey::Memory);
            }
            KeyCode::Char('r') => {
                self.update_keeping_selection(|screen| screen.sort = ContainerSortKey::Traffic);
            }
            KeyCode::Char('n') => {
                self.update_keeping_selection(|screen| screen.sort = ContainerSortKey::Name);
            }
            KeyCode::Char('t') => {
                self.update_keeping_selection(|screen| screen.grouped = !screen.grouped);
            }
            KeyCode::Char('/') => self.types = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Up => self.chosen = self.chosen.saturating_sub(1),
            KeyCode::Down => self.chosen += 1,
            _ => {}
        }
        self.chosen = self
            .chosen
            .min(self.listed_container_indices().count().saturating_sub(1));
        KeyPressAction::Nothing
    }

    fn handle_filter_key(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char(letter) => self.filter.push(letter),
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Esc => {
                self.filter.clear();
                self.types = false;
            }
            KeyCode::Enter => self.types = false,
            _ => {}
        }
        self.chosen = 0;
    }
}

/// The networks that a container is in, with their tenants and VLANs.
pub(super) fn container_network_labels(one: &ContainerStats) -> Vec<String> {
    let all = one.interfaces.iter().filter_map(|interface| {
        let name = interface.network.as_ref().or(interface.link.as_ref())?;
        // The tenant comes first, so that its networks stand together.
        let name = match &interface.tenant {
            Some(tenant) => format!("{tenant}/{name}"),
            None => name.clone(),
        };
        Some(match &interface.vlan {
            Some(vlan) => format!("{name} VLAN {vlan}"),
            None => name,
        })
    });
    let mut all: Vec<String> = all.chain(one.other_networks.clone()).collect();
    all.sort();
    all.dedup();
    if all.is_empty() {
        all.push("no network".into());
    }
    all
}
