//! Generates a history from a seed.

use std::time::Duration;

use fastrand::Rng;

use super::model::Action;
use super::objects::{
    ADMINISTRATORS_ATTACHMENT, HostSettings, ModelObject, OBJECTS, OFF, OptionKind, Options,
    get_object,
};

#[derive(Debug, Clone)]
pub enum HistoryStep {
    Run(Action),
    /// Kills the action at that fault point, and runs it again.
    KillAndRepeat(Action, u32),
    /// Kills a command at that fault point, and runs `check --repair`.
    KillAndRepair(Action, u32),
    /// The second action is a command, and starts after the delay.
    Race(Action, Action, Duration),
}

pub struct History {
    /// The first file and the first hooks.
    pub start: Vec<Action>,
    pub steps: Vec<HistoryStep>,
}

/// The topology file and the hooks, as their authors have last edited them.
struct HistoryDrawer {
    random: Rng,
    file: HostSettings,
    hooks: HostSettings,
    /// The objects before this index belong to the file.
    first_hook: usize,
}

const DECLARED_OBJECTS: usize = OBJECTS.len() - 1;

pub fn draw_history(seed: u64, length: usize, has_hooks: bool) -> History {
    let mut random = Rng::with_seed(seed);
    let first_hook =
        if has_hooks { random.usize(..DECLARED_OBJECTS - 1) } else { DECLARED_OBJECTS };
    let mut drawer =
        HistoryDrawer { random, file: HostSettings::new(), hooks: HostSettings::new(), first_hook };

    for (index, object) in OBJECTS[..DECLARED_OBJECTS].iter().enumerate() {
        let options = drawer.draw_options(object);
        drawer.get_declaration(index).insert(object.name, options);
    }
    let mut start = vec![Action::Apply { file: drawer.file.clone(), prunes: false }];
    start.extend(has_hooks.then(|| Action::Up(drawer.hooks.clone())));

    let steps = Vec::from_iter((0..length).map(|_| drawer.draw_step()));
    History { start, steps }
}

impl HistoryDrawer {
    fn draw_step(&mut self) -> HistoryStep {
        let point = self.random.u32(1..=6);
        match self.random.u8(..10) {
            0..=4 => HistoryStep::Run(self.draw_action()),
            5 | 6 => HistoryStep::KillAndRepeat(self.draw_action(), point),
            7 => HistoryStep::KillAndRepair(self.draw_command(), point),
            _ => {
                let first = self.draw_action();
                // Compose needs a second or more to reach its hooks.
                let longest = if matches!(first, Action::Up(_)) { 3000 } else { 40 };
                let delay = Duration::from_millis(self.random.u64(..longest));
                HistoryStep::Race(first, self.draw_command(), delay)
            }
        }
    }

    fn draw_action(&mut self) -> Action {
        match self.random.u8(..12) {
            0 => Action::Detach(ADMINISTRATORS_ATTACHMENT),
            1..=4 => self.edit_declaration(),
            _ => self.draw_command(),
        }
    }

    fn draw_command(&mut self) -> Action {
        let object = self.random.choice(OBJECTS).unwrap();
        let mut options = self.draw_options(object);
        for option in object.options {
            if option.kind == OptionKind::Guard && self.random.u8(..4) == 0 {
                options.insert(option.key, OFF);
            }
        }

        // The model covers only the guards of a hook's network.
        let hook = self.hooks.get(object.name).filter(|_| object.noun == "network");
        if let Some(hook) = hook {
            for option in object.options {
                match option.kind {
                    OptionKind::Required => options.insert(option.key, hook[option.key]),
                    OptionKind::Plain => options.remove(option.key),
                    OptionKind::Guard => None,
                };
            }
        }
        let is_exact = self.random.bool() && hook.is_none();
        Action::Command { name: object.name, options, is_exact }
    }

    /// Rewrites about half of the objects of the file, or of the hooks. Attachments also come and go.
    fn edit_declaration(&mut self) -> Action {
        let is_file = self.random.usize(..DECLARED_OBJECTS) < self.first_hook;
        let indexes = if is_file { 0..self.first_hook } else { self.first_hook..DECLARED_OBJECTS };

        for index in indexes {
            let object = &OBJECTS[index];
            let options = self.draw_options(object);
            match self.random.u8(..8) {
                0 if object.noun == "attach" => self.get_declaration(index).remove(object.name),
                0..=3 => self.get_declaration(index).insert(object.name, options),
                _ => None,
            };
        }

        if !is_file {
            return Action::Up(self.hooks.clone());
        }
        // Without --prune, a file only adds to a bridge's addresses and a tunnel's peers, which the model cannot hold.
        let (mut file, prunes) = (self.file.clone(), self.random.u8(..4) != 0);
        file.retain(|name, _| prunes || matches!(get_object(name).noun, "network" | "attach"));
        Action::Apply { file, prunes }
    }

    fn get_declaration(&mut self, index: usize) -> &mut HostSettings {
        if index < self.first_hook { &mut self.file } else { &mut self.hooks }
    }

    fn draw_options(&mut self, object: &ModelObject) -> Options {
        let mut options = Options::new();
        for option in object.options {
            if option.kind == OptionKind::Required || self.random.u8(..5) < 2 {
                options.insert(option.key, self.random.choice(option.values).unwrap());
            }
        }
        options
    }
}
